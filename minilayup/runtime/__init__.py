"""Everything that executes a method: engines, GPU support, communication, checkpoints and results."""
