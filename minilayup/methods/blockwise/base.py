"""The base class of methods that split the model into blocks."""

from dataclasses import dataclass, fields

from ...errors import check_type, positive_int
from ...runtime.method import Method


@dataclass(frozen=True)
class BlockwiseMethod(Method):
    """A method that trains a single replica with one thread per block (pipeline stage).

    The blocks are assigned to the run's devices round-robin.

    The options of `minilayup.train` apply as follows:

    - ``link`` delays activations, gradients and the feedback of ``BLL(feedback="chained")`` while the sender keeps
      computing. A lost message is sent again, and labels are not sent. `Result.bytes_put` counts the bytes, also
      without a link.
    - ``optimizer`` and ``rule`` also train the auxiliary networks, except DNI's predictors and the feedback network of
      ``BLL(feedback="released")``, which have their own optimizers.
    - ``scheduler``, ``schedule`` and ``max_layer_grad_norm`` apply to all auxiliary networks too.
    - ``autocast`` and ``channels_last`` apply to the model. Auxiliary networks compute in float32.
    - With ``save_every``, each checkpoint waits for all batches in the pipeline, which takes time. To keep their
      staleness, `Pipeline` and `DirectFeedbackAlignment` store N - 1 - k earlier versions of block k of N. Saving
      changes the final weights only for chained `BLL`, whose feedback depends on timing.
    - ``devices`` may not outnumber the blocks. `minilayup.compare` and ``--device gpu`` drop the extra devices, and
      `minilayup.resume` drops them with a warning. A checkpoint can continue on other GPUs or on the CPU.

    With activation checkpointing, ``Pipeline(weights="live")`` and `DirectFeedbackAlignment` recompute activations from
    the latest weights, which changes their gradients. ``SyncPipeline(split=True)`` warns and does not split if the
    model has compiled modules or reentrant checkpoints. When it splits, a hook on an activation may run twice, but
    changes the gradient once.

    On GPUs, each block has its own CUDA stream, and its device stores its weights, buffers, optimizer state and
    auxiliary networks.

    - The first device also holds the data, the initial weights and `Result.model`, and runs the trial batch and the
      evaluations.
    - Each batch travels along with its activations, because the loss may read any part of it. `Result.bytes_put` does
      not count the batch.
    - With ``trace=False``, the last block reads each loss one batch late. The other blocks wait for the GPU only with
      ``slow``, or with float16 to detect overflows.
    - Each block runs a trial batch before the clock starts. Auxiliary networks do not.
    - A frozen weight or constant buffer is copied to each device that uses it. Blocks cannot share trainable weights,
      and blocks on different devices cannot share a buffer that changes.
    - Blocks on one GPU share its random number generator, so their dropout masks depend on timing.

    Only `SyncPipeline` and `FeedbackAlignment` take ``micro_batches`` and ``max_grad_norm``. After an overflow in
    float16, they skip the whole step. The other methods skip the overflowing block and whatever depends on its
    gradient. Each of their blocks has its own loss scale, and its overflows count separately.

    The blocks call the modules inside the model and its nested ``nn.Sequential`` containers directly. Apply module
    hooks, ``torch.compile`` and activation checkpointing to those modules, not to the containers.

    Args:
        blocks: Number of blocks. See `minilayup.methods.blockwise.partition.partition_model`.
    """

    blocks: int = 4

    def __post_init__(self) -> None:
        positive_int("blocks", self.blocks)
        for field in fields(self):
            if isinstance(field.default, bool):
                check_type(field.name, getattr(self, field.name), bool, "True or False")

    @property
    def whole_model_update(self) -> bool:
        return self.blocks == 1  # Otherwise each block updates without waiting for the others' gradients.

    @property
    def threads(self) -> int:
        return self.blocks

    @property
    def replicas(self) -> int:
        return 1

    @property
    def max_devices(self) -> int:
        return self.blocks
