"""The engines for one machine, which assemble a run and execute it in threads or processes."""
