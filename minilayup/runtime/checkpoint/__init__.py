"""Runs in files: written whole or not at all, and continued."""
