"""A model's state besides its weights, such as a step counter, a log or a hidden state.

A forward pass may change the attributes of its module. A thread that always uses one view finds those changes in its
next pass. In PD-ASGD, however, the forward thread takes a different view for each batch, and must bring the attributes
along. It copies them, because the previous view's backward pass may not have run yet, and needs those of its own batch.

``attributes`` finds the objects in a model. ``changes`` uses ``snapshots`` to notice what a pass has changed, and
``copier`` copies that to another view, with the help of ``tensors`` and ``closures``. ``tracking`` does this for each
thread, and ``result`` builds the trained model.

These limits apply to a thread that moves between views:

* An attribute that only backward passes change stays with each view, and so does a parameter's ``requires_grad``.
  If the first backward pass ends before the second batch starts, the other views begin with its result.
* If both passes change one attribute, such as two entries of a dict, the changes of the backward passes are lost.
  Give the backward passes an attribute of their own.
* An object that a pass assigns to an attribute is copied like any other, so keep a global recorder outside the model.

Some values are passed on without a copy, because copying them is impossible or too slow. No change to them is lost, but
a backward pass may see the changes of later batches, as it does with buffers. If it needs such a tensor for its
gradients, autograd raises an error. The following values are not copied:

* Files, iterators, random generators and other objects whose state Python cannot see.
* A large attribute that the first batch has not changed. An attribute is large if it holds more than 10,000 keys and
  items, or more than 1 MiB of NumPy arrays and GPU tensors.
* The items that training adds to a long log, which is a container with more than 64 items or 1 MiB of arrays.
* An activation or GPU tensor of more than 1 MiB that a pass has stored. It is copied once a pass changes it in place.
"""
