"""Time the LayUp loop of ``docs/from-ddp.md`` against its DDP loop, with and without a straggler.

Loading a batch sleeps for 10 ms in place of a larger model's computation, and four times as long on the straggler.
"""

import os
import re
import sys
import tempfile
import time
from importlib import import_module
from pathlib import Path
from statistics import median

from torch.utils.data import Subset

import minilayup as lu

GUIDE = Path(__file__).resolve().parents[1] / "docs" / "from-ddp.md"
EPOCHS = 3
REPEATS = 5


class SlowDataset(Subset):
    """A dataset whose batches take ``seconds[rank]`` to load."""

    seconds = (0.01, 0.01)

    def __getitems__(self, indices):
        time.sleep(self.seconds[int(os.environ["RANK"])])
        return super().__getitems__(indices)


def measure(method, slowdown):
    """Return the seconds and the test loss of one rank."""
    script = import_module("script")
    import_module("torch._dynamo")  # The first optimizer would import it on the clock.
    train = import_module(f"with_{method.lower()}").train
    dataset = SlowDataset(script.train_set, range(len(script.train_set)))
    dataset.seconds = (0.01, 0.01 * slowdown)
    sys.stdout = None
    start = time.perf_counter()
    model = train(dataset, EPOCHS)
    return time.perf_counter() - start, script.compute_loss(model.eval(), script.test_set.tensors).item()


def main():
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        sys.path.insert(0, folder)
        for code, name in re.findall(r"```python\n(# (\w+\.py)\n.*?)```", GUIDE.read_text("utf-8"), flags=re.DOTALL):
            Path(name).write_text(code, encoding="utf-8")
        for slowdown in (4, 1):
            pairs = [[min(lu.launch(measure, 2, name, slowdown)) for name in ("DDP", "LayUp")] for _ in range(REPEATS)]
            ratios = sorted(ddp[0] / layup[0] for ddp, layup in pairs)
            ddp_loss, layup_loss = (median(loss for _, loss in runs) for runs in zip(*pairs))
            print(
                f"Slowdown {slowdown}: LayUp is {median(ratios):.2f} times as fast ({ratios[0]:.2f} to "
                f"{ratios[-1]:.2f}), with a test loss of {layup_loss:.3f} against {ddp_loss:.3f}"
            )


if __name__ == "__main__":
    main()
