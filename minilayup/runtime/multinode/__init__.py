"""Runs over several machines: how ranks meet, talk, lose one another, and bring the result together."""
