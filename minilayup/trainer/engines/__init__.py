"""Engines: validate and assemble a run for `minilayup.train`, then execute it in threads or processes."""
