"""The presets "paper", "scale" and "baselines": the published claims, and where each method is fastest."""
