"""`minilayup.train` and `minilayup.resume`, which run a method on a task from start to result."""
