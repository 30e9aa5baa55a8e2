"""Loading in parallel, for a `Task` whose ``DataLoader`` has ``num_workers``.

A dataset gives what it would give in a plain ``DataLoader`` with the same arguments. The process that calls
`minilayup.train` starts one set of loading processes per loader, and restarts it after each ``on_evaluation``.
Batch k depends only on the seed and k, so the next batches are loaded before any worker has taken them. Loading ahead
reserves nothing: batch k still goes to the worker that takes k from the run's `Budget`, in whichever process it runs.
"""
