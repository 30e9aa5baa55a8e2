"""Accuracies on 8x8 digits that are known for the same network: a method that is wrong seldom has them all."""

import pytest
import torch

import minilayup as lu

digits = pytest.importorskip("sklearn.datasets").load_digits

# Mean and standard deviation over 5 seeds, in %, of programs written without minilayup for this comparison: one hidden
# layer a block, Adam at 1e-3, batches of 64, 60 epochs.
KNOWN = [
    (lu.SGD(), 97.7, 0.6),
    (lu.FeedbackAlignment(), 97.1, 0.7),
    (lu.Greedy(5), 97.3, 0.9),
    (lu.DNI(5), 94.5, 1.5),
    (lu.BLL(5, feedback="direct"), 97.8, 0.6),
    (lu.BLL(5, feedback="released"), 97.7, 0.6),
]


@pytest.mark.parametrize("method, mean, deviation", KNOWN, ids=str)
def test_a_method_is_as_good_as_it_is_known_to_be(method, mean, deviation):
    x, y = (torch.as_tensor(part) for part in digits(return_X_y=True))
    x, order = x.float() / 16 - 0.3, torch.randperm(len(x), generator=torch.Generator().manual_seed(0))
    train, test = ((x[part], y[part]) for part in (order[:1437], order[1437:]))
    losses = lu.tasks.classification_loss, lu.tasks.classification_accuracy
    task = lu.Task(lambda: lu.models.mlp(width=128, hidden=4, inputs=64), train, test, *losses)
    rule = lu.rules.AdamW(1e-3, weight_decay=0.0)
    run = lu.train(task, method, samples=60 * 1437, batch_size=64, rule=rule, engine="virtual", progress=False)
    assert abs(100 * run.score - mean) < 3 * deviation + 0.3  # of 360 pictures, one is 0.3 %
