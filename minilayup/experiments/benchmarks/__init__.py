"""The benchmarks that `minilayup bench` runs."""
