"""How `minilayup.train` puts a run together, checks it, and lets it run in threads or processes."""
