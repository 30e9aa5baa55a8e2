"""Measure which rate and weight decay AdamW needs in the ported loop of ``docs/from-ddp.md``, with equal ranks.

    python bench/from_ddp_adam.py rates          # A small GPT on two, four and eight ranks, with and without the rule
    python bench/from_ddp_adam.py steps          # The steps that the port needs for the loss of a tuned DDP
    python bench/from_ddp_adam.py decay          # Keeping the weight decay, against dividing it by the rule's factor
    python bench/from_ddp_adam.py fine_tuning    # A pretrained encoder
    python bench/from_ddp_adam.py large_batches  # An MLP in lu.train, with 16 workers and batches of 128

The rule multiplies DDP's rate by the square root of the number of ranks, and divides its weight decay by that factor.
The global batch does not depend on the number of ranks, so neither does DDP's result, and DDP runs with two ranks only.
Each setting has three seeds. Runs that ``data/results/from_ddp.json`` already contains are skipped.

Fine-tuning needs ``pip install transformers``, and the sentences of SST-2 (Socher et al. 2013) as ``SST2/train.tsv``
and ``SST2/dev.tsv`` in the folder ``$MINILAYUP_DATA``. Each line has a sentence, a tab, and 0 or 1.
"""

from functools import partial
from itertools import product
from math import log2, sqrt

from from_ddp_time import BASELINES, tune_rate
from guide_runs import GetRun, Setting, get_mean, main

RANKS = (2, 4, 8)
STEP_FACTORS = (1.2, 1.4, 1.6, 1.8, 2.0)
WEIGHT_DECAYS = (0.1, 1.0)  # In so short a run, only the larger one shrinks the weights much.
ENCODER = Setting("encoder", "DDP", ranks=2, lr=5e-5, weight_decay=0.01, steps=80)
MLP = Setting("MLP", "virtual DDP", ranks=2, lr=0.005, weight_decay=0.01, steps=100)

Losses = dict[str, float]


def get_baselines(get: GetRun) -> tuple[Setting, Setting]:
    """Return DDP's settings at a quarter of its tuned rate, and at that rate."""
    tuned = tune_rate(get, BASELINES["GPT"])
    return tuned.scale(lr=1 / 4), tuned


def port(ddp: Setting, ranks: int, has_rule: bool = True, method: str = "port") -> Setting:
    factor = sqrt(ranks) if has_rule else 1
    return ddp._replace(method=method, ranks=ranks).scale(lr=factor, weight_decay=1 / factor)


def compare_rates(get: GetRun) -> dict[tuple[Setting, int], Losses]:
    """Return the losses with and without the rule, for the port and for the control that averages exactly."""
    rows = {}
    for ddp, ranks in product(get_baselines(get), RANKS):
        rows[ddp, ranks] = row = {"DDP": get_mean(get, ddp)}
        for method in "port", "exact":
            row[method] = get_mean(get, port(ddp, ranks, False, method))
            row[f"{method} with the rule"] = get_mean(get, port(ddp, ranks, True, method))
    return rows


def count_steps(get: GetRun) -> dict[int, Losses]:
    """Return the port's best loss at any rate from a tuned DDP's to the rule's, and how many steps it needs."""
    rows = {}
    _, ddp = get_baselines(get)
    for ranks in RANKS:
        rates = [port(ddp, ranks, False).scale(lr=2 ** (power / 2)) for power in range(round(log2(ranks)) + 1)]
        losses = ((factor, get_mean(get, port(ddp, ranks).scale(steps=factor))) for factor in STEP_FACTORS)
        factor = next((factor for factor, loss in losses if loss <= get_mean(get, ddp)), float("inf"))
        rows[ranks] = {"best loss": min(get_mean(get, each) for each in [*rates, port(ddp, ranks)]), "steps": factor}
    return rows


def compare_decays(get: GetRun, ranks: int = 4) -> dict[Setting, Losses]:
    rows = {}
    for baseline, weight_decay in product(get_baselines(get), WEIGHT_DECAYS):
        ddp = baseline._replace(weight_decay=weight_decay)
        divided = port(ddp, ranks)
        settings = {"DDP": ddp, "kept": divided._replace(weight_decay=weight_decay), "divided": divided}
        rows[ddp] = {name: get_mean(get, setting) for name, setting in settings.items()}
    return rows


def compare_fine_tuning(get: GetRun, ranks: int = 4) -> dict[Setting, Losses]:
    """Return the losses at a customary rate for fine-tuning, and at DDP's best of that and its doublings."""
    tuned = min((ENCODER.scale(lr=2**power) for power in range(5)), key=partial(get_mean, get))
    rows = {}
    for ddp in ENCODER, tuned:
        settings = {"DDP": ddp, "port": port(ddp, ranks, False), "port with the rule": port(ddp, ranks)}
        rows[ddp] = {name: get_mean(get, setting) for name, setting in settings.items()}
    return rows


def compare_large_batches(get: GetRun, ranks: int = 16) -> dict[Setting, list[float]]:
    """Return the accuracies of DDP, and of LayUp without and with the rule, at five rates.

    The workers are simulated, because so many real ranks on two cores skip most of their sends.
    """
    rows = {}
    for ddp in (MLP.scale(lr=2**power) for power in range(5)):
        layup = [port(ddp, ranks, has_rule, "virtual LayUp") for has_rule in (False, True)]
        rows[ddp] = [get_mean(get, setting, "accuracy") for setting in (ddp, *layup)]
    return rows


STAGES = {
    "rates": compare_rates,
    "steps": count_steps,
    "decay": compare_decays,
    "fine_tuning": compare_fine_tuning,
    "large_batches": compare_large_batches,
}

if __name__ == "__main__":
    main(STAGES, __doc__)
