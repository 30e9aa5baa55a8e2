"""A model's state outside its replica, for evaluations, checkpoints and other processes.

`minilayup.core.support.model_state` passes that state from view to view. Here, ``changes`` compares two copies of a
model and transfers the difference, ``encoding`` turns a difference into plain values, and ``tracking`` keeps the state
of each thread of a run.
"""
