"""The configuration of a run: the `Plan`, its devices, and its form in a checkpoint."""
