"""Tools for experiments: method comparisons, sweeps, run metrics, theoretical predictions and benchmarks."""
