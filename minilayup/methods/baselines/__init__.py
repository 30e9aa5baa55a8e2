"""Data-parallel baselines from the literature, for comparison with LayUp and PD-ASGD."""
