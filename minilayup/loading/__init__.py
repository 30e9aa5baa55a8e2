"""Loading in parallel, for a `Task` whose ``DataLoader`` has ``num_workers``.

A dataset gives what it would give in a plain ``DataLoader`` with the same arguments. The process that calls
`minilayup.train` starts one set of loading processes per loader, and restarts it after each ``on_evaluation``.
Batch k depends only on the seed and k, so the next batches are loaded before any worker has taken them. Loading ahead
reserves nothing: batch k still goes to the worker that takes k from the run's `Budget`, in whichever process it runs.

* ``num_workers`` is the total for a run, or for a rank of torchrun. The process engine starts at least one loading
  process per worker. A plain ``TensorDataset`` gets none.
* Random generators are seeded before each batch: the global ones of PyTorch, NumPy and Python, those that the dataset
  holds, and those that are global variables of the script or of a module that is already imported. A generator's own
  seed therefore has no effect, and the test set gets the same random numbers in every evaluation. Seed any other
  generator in ``worker_init_fn``.
* The clock starts when the first batches are ready. Loading continues while the clock is paused for an evaluation, so
  frequent evaluations hide its cost.
* The processes use PyTorch's start method. Unless that is "fork", they import the script, and each gets a pickled copy
  of the dataset, whose tensors move into shared memory. Open large memory maps on first use, so that they are not
  copied. A notebook's assignments to the variables of an imported module do not reach the processes.
* With ``multiprocessing_context="fork"``, the processes need neither a ``__main__`` guard nor pickling. As in PyTorch,
  they then share the caller's open files and connections, and a library that has started threads may hang.
* With ``persistent_workers=True``, the processes do not restart, so they see only in-place changes to tensors.
"""
