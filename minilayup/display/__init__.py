"""Output for people and programs: tables, plots, progress bars and JSON."""
