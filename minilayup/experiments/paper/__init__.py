"""The presets "paper" and "scale": a verdict on each published claim, and where each method is fastest."""
