"""Loading in parallel, for a `Task` whose ``DataLoader`` has ``num_workers``.

The process that calls `minilayup.train` starts one set of loading processes per loader, and keeps it for the whole run.
Batch k depends only on the seed and k, so the next batches are loaded before any worker has taken them. Loading ahead
reserves nothing: batch k still goes to the worker that takes k from the run's `Budget`, in whichever process it runs.
"""
