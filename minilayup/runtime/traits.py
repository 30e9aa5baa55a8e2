"""Properties of a model and its loss that decide how workers can share weights and threads."""

from dataclasses import dataclass, field


@dataclass(frozen=True)
class Traits:
    """The properties of a model that `minilayup.trainer.checks.probe` has observed on a trial batch.

    Attributes:
        unused: Names of the trainable parameters that the loss does not depend on.
        sparse: Names of the parameters with sparse gradients.
        constant: Names of the frozen parameters that the batch did not write to. Replicas share these.
        modified: Names of the parameters that the batch may have written to. The warm-up copies these.
        has_stateful_loss: Whether the loss function updates tensors of its own. Only determined on GPUs.
        reassigned: Names of the parameters that the forward pass moves to other storage, as ``p.data = ...`` does.
        only_loading_is_random: Whether loading the batch has drawn from the global RNG, but the forward pass has not.
        has_state: Whether the forward pass changes the model's attributes. Evaluation then keeps the batch size.
        rewinds_rng: Whether the backward pass draws random numbers, as activation checkpointing does with dropout. It
            rewinds the global RNG for that, so no other thread may draw in the meantime.
        shared_hooks: Descriptions of the forward hooks or variables that might pass values to the loss through an
            object that all copies of the model share. Forward passes must not overlap then.
        collects_features: Whether values from a test batch stay in such an object until the next call of the loss.
        resized: Names of the buffers whose shape the batch has changed in place. Each view needs its own.
        eval_batch_size: The batch size for evaluation, or None for the default.
        initial_loss: The loss of the batch, which later checks for divergence compare with.
        initial_magnitudes: The largest absolute value of each trainable parameter, by name, for the same checks.
    """

    unused: tuple[str, ...] = ()
    sparse: tuple[str, ...] = ()
    constant: frozenset[str] = frozenset()
    only_loading_is_random: bool = False
    has_state: bool = False
    rewinds_rng: bool = False
    shared_hooks: tuple[str, ...] = ()
    collects_features: bool = False
    resized: tuple[str, ...] = ()
    eval_batch_size: int | None = None
    modified: frozenset[str] = frozenset()
    reassigned: frozenset[str] = frozenset()
    has_stateful_loss: bool = False
    initial_loss: float = 0.0
    initial_magnitudes: dict[str, float] = field(default_factory=dict)

    @property
    def is_thread_safe(self) -> bool:
        """Whether the threads of one process can compute forward and backward passes at the same time."""
        return not self.rewinds_rng and not self.shared_hooks
