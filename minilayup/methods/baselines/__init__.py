"""Data-parallel baselines that the taught methods are compared with."""
