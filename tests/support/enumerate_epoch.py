"""The generator that ``docs/from-ddp.md`` of ``c9b27ae9`` told its readers to copy."""


def enumerate_epoch(loader, context, steps, scheduler=None, accumulation=1):
    """Yield (index, batch), where the index follows the progress of all ranks."""
    batches = (batch for _ in range(context.ranks) for batch in loader)  # A faster rank repeats its shard.
    for step in range(steps):
        indices = range(len(loader))[step * accumulation : (step + 1) * accumulation]
        for _ in range(context.ranks if step < steps - 1 else 1):
            if context.steps == 0 or context.global_steps // context.ranks <= step:
                yield from zip(indices, batches)
        if scheduler is not None:
            scheduler.step()
