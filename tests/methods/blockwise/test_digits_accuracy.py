"""Accuracy on 8x8 digits compared with independent implementations, which a faulty method is unlikely to match."""

import pytest
import torch

import minilayup as lu

TRAIN_SAMPLES = 1437

# Test accuracy in percent (mean and standard deviation over 5 seeds) of implementations written without minilayup for
# this comparison: one hidden layer per block, Adam with learning rate 1e-3, batch size 64 and 60 epochs.
REFERENCE_ACCURACIES = [
    (lu.SGD(), 97.7, 0.6),
    (lu.FeedbackAlignment(), 97.1, 0.7),
    (lu.Greedy(5), 97.3, 0.9),
    (lu.DNI(5), 94.5, 1.5),
    (lu.BLL(5, feedback="direct"), 97.8, 0.6),
    (lu.BLL(5, feedback="released"), 97.7, 0.6),
]


@pytest.mark.ci_cases("FeedbackAlignment*")
@pytest.mark.slow
@pytest.mark.parametrize("method, mean, deviation", REFERENCE_ACCURACIES, ids=str)
def test_accuracy_matches_independent_implementation(method, mean, deviation):
    digits = pytest.importorskip("sklearn.datasets").load_digits()
    x = torch.as_tensor(digits.data).float() / 16 - 0.3
    y = torch.as_tensor(digits.target)
    train, test = torch.randperm(len(x), generator=torch.Generator().manual_seed(0)).split(TRAIN_SAMPLES)
    task = lu.Task(
        model=lambda: lu.models.mlp(width=128, hidden=4, inputs=64),
        train=(x[train], y[train]),
        test=(x[test], y[test]),
        loss=lu.tasks.classification_loss,
        accuracy=lu.tasks.classification_accuracy,
    )

    samples = 60 * TRAIN_SAMPLES
    rule = lu.rules.AdamW(1e-3, weight_decay=0.0)
    result = lu.train(
        task,
        method,
        samples=samples,
        evaluate_every=samples,
        batch_size=64,
        rule=rule,
        engine="virtual",
        trace=False,
        progress=False,
    )
    assert abs(100 * result.score - mean) < 3 * deviation + 0.3  # One of the 360 test images is 0.3%.
