"""The loss of AdamW on sorted shards, and the control with which ``bench/non_iid.py`` finds its cause."""

import non_iid
import pytest

import minilayup as lu


@pytest.mark.slow
def test_exact_averaging_loses_with_adamw_unless_second_moments_are_shared():
    task = lu.tasks.fashion_mnist("small-mlp").skewed(1.0)

    def score(method, rule):
        options = {"samples": non_iid.SAMPLES, "evaluate_every": non_iid.SAMPLES, "progress": False}
        return lu.train(task, method, rule=rule, engine="virtual", **options).score

    ddp, averaging = lu.DDP(4), lu.LocalSGD(4, steps=1)
    baseline = score(ddp, lu.rules.AdamW(0.01))
    assert score(averaging, lu.rules.AdamW(0.01)) < baseline - 0.06
    assert score(averaging, non_iid.SharedAdamW(0.03, shared=("exp_avg_sq",))) > baseline - 0.03
