"""A model's state besides its weights, such as a step counter, a log or a hidden state.

A forward pass may change the attributes of its module. A thread that always uses one view finds those changes in its
next pass. In PD-ASGD, however, the forward thread takes a different view for each batch, and must bring the attributes
along. It copies them, because the previous view's backward pass may not have run yet, and needs those of its own batch.

``attributes`` finds the objects in a model. ``changes`` uses ``snapshots`` to notice what a pass has changed, and
``copier`` copies that to another view, with the help of ``tensors`` and ``closures``. ``tracking`` does this for each
thread, and ``result`` builds the trained model.
"""
