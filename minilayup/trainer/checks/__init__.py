"""Checks of a user's model, loss, data and method, before and during a run."""
