"""Checkpoints: the file format, and the serialization of a run's configuration and buffers."""
