"""GPU support: CUDA streams, mixed precision and memory formats."""
