"""The CLI commands. Each is a thin wrapper around the library, and its parameters define its options."""
