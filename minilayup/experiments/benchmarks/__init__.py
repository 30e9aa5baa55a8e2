"""The performance figures of `minilayup bench`."""
