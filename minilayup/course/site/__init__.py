"""The generator of the static course website."""
