"""A model's state outside its replica: the attributes, containers and new buffers that its passes change.

Each view has its own copy of this state. ``changes`` compares two copies of a model and transfers the difference,
``encoding`` turns a difference into plain values, and ``tracking`` keeps the state of each thread of a run.
"""
