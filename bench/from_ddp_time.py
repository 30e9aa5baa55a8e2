"""Measure how long the ported loop of ``docs/from-ddp.md`` takes to reach the final test loss of its DDP script.

    python bench/from_ddp_time.py tuning    # The rates and the port's number of steps, with seeds 0 to 2
    python bench/from_ddp_time.py timing    # Wall-clock times with those settings, with seeds 3 to 7

Two ranks need two idle cores. Runs that ``data/results/from_ddp.json`` already contains are skipped.
"""

from functools import partial
from itertools import product

from guide_runs import GetRun, Run, Setting, get_mean, main

# The middle of each search for the rate. The CNN's steps are ten epochs.
BASELINES = {
    "CNN": Setting("CNN", "DDP", ranks=2, lr=0.14, weight_decay=0.0, steps=400),
    "GPT": Setting("GPT", "DDP", ranks=2, lr=0.008, weight_decay=0.1, steps=400),
}
EXTRA_STEPS = {"CNN": 40, "GPT": 20}  # The resolution of the search for the port's steps.
SLOWDOWN = 4
TURN = 1  # The seconds after which a moving straggler changes its rank.
OTHER_TURNS = (0.1, 10)  # These start from the settings for TURN, and get more steps if they need them.
TIMING_SEEDS = (3, 4, 5, 6, 7)


def tune_rate(get: GetRun, middle: Setting) -> Setting:
    """Return the best of five rates, from half to twice the rate of ``middle``."""
    return min((middle.scale(lr=2 ** (power / 2)) for power in range(-2, 3)), key=partial(get_mean, get))


def add_steps(get: GetRun, ddp: Setting, port: Setting) -> tuple[Setting, Setting]:
    """Return DDP with the port's straggler, and the port with more steps until its mean loss is at most DDP's."""
    for steps in range(port.steps, 2 * ddp.steps + 1, EXTRA_STEPS[port.workload]):
        if get_mean(get, port._replace(steps=steps)) <= get_mean(get, ddp._replace(slowdown=1, turn=0)):
            return ddp._replace(slowdown=port.slowdown, turn=port.turn), port._replace(steps=steps)
    raise RuntimeError(f"{port} does not reach DDP's loss with twice the steps.")


def tune_pair(get: GetRun, workload: str, slowdown: int, turn: float = 0) -> tuple[Setting, Setting]:
    """Return the settings of DDP and of the port, which has its own rate and enough steps to reach DDP's loss."""
    ddp = tune_rate(get, BASELINES[workload])  # A straggler only delays DDP, so it needs no tuning of its own.
    port = tune_rate(get, BASELINES[workload]._replace(method="port", slowdown=slowdown, turn=turn))
    return add_steps(get, ddp, port)


def tune(get: GetRun) -> list[tuple[Setting, Setting]]:
    """Return the settings for equal ranks, a permanent straggler and each moving straggler, for each workload."""
    pairs = []
    for workload in BASELINES:
        ddp, port = tune_pair(get, workload, SLOWDOWN, TURN)
        pairs += [tune_pair(get, workload, slowdown) for slowdown in (1, SLOWDOWN)]
        pairs += [add_steps(get, ddp, port._replace(turn=turn)) for turn in sorted([TURN, *OTHER_TURNS])]
    return pairs


def drop_rank(ddp: Setting) -> Setting:
    """Return the control, in which one rank trains alone. It is slow during its turns, if the straggler moves.

    The control's batch is DDP's global batch, so it makes DDP's updates and has DDP's rate.
    """
    return ddp._replace(ranks=1, slowdown=ddp.slowdown if ddp.turn else 1)


def list_rivals(get: GetRun) -> list[list[Setting]]:
    """Return the settings of DDP, of the port and, with a straggler, of the control."""
    return [[ddp, port] + [drop_rank(ddp)] * (ddp.slowdown > 1) for ddp, port in tune(get)]


def time_rivals(get: GetRun) -> dict[Setting, list[Run]]:
    """Return the runs of each setting. Rivals run back to back in alternating order, so they meet similar load."""
    runs: dict[Setting, list[Run]] = {}
    for seed, rivals in product(TIMING_SEEDS, list_rivals(get)):
        for setting in rivals if seed % 2 else reversed(rivals):
            runs.setdefault(setting, []).append(get(setting._replace(seed=seed)))
    return runs


def get_speedups(runs: list[Run], baseline: list[Run]) -> list[float]:
    return [theirs["seconds"] / ours["seconds"] for ours, theirs in zip(runs, baseline, strict=True)]


if __name__ == "__main__":
    main({"tuning": tune, "timing": time_rivals}, __doc__)
