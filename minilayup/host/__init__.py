"""This machine and its processes: limits, signals, global RNG state and pickling for child processes."""
