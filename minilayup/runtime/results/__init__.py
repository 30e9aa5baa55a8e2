"""What a run leaves: events, evaluations, the `Result`, and its tables, pictures and pages."""
