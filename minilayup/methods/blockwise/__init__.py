"""A model as a line of blocks, each computed by a program of its own."""
