"""The test loss and the named metrics equal those of plain PyTorch and scikit-learn, and reach every report."""

import copy
import csv
import json
import math
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from matplotlib.figure import Figure
from rank_metrics import macro_f1, train_with_metrics
from recipes import BATCH, ENGINES, X, Y, assert_same, loss, mlp, train
from sklearn.metrics import f1_score, r2_score, roc_auc_score
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import minilayup as lu
from minilayup.tasks import classification_accuracy, classification_loss

TEST_X = torch.randn(61, 6, generator=torch.Generator().manual_seed(1))
TEST_Y = TEST_X[:, :3].argmax(1)
TEST = (TEST_X, TEST_Y)
F1 = {"f1": macro_f1}


def make_task(model=mlp, test=TEST, loss=classification_loss, accuracy=classification_accuracy, **options):
    return lu.Task(model, (X, Y), test, loss, accuracy, **options)


@torch.no_grad()
def evaluate_plain(model, x=TEST_X, y=TEST_Y):
    logits = copy.deepcopy(model).eval()(x)
    return {
        "accuracy": (logits.argmax(1) == y).float().mean().item(),
        "loss": F.cross_entropy(logits, y).item(),
        "f1": f1_score(y, logits.argmax(1), average="macro"),
    }


def train_and_check(task, method=None, **options):
    """Train, and compare each point with the plain evaluation of its model."""
    seen = []
    options = {"evaluate_every": 48, "lr": 0.3, **options}
    result = train(task, method, on_evaluation=lambda point, model: seen.append((point, model)), **options)
    assert len(seen) >= 3
    for point, model in [*seen, (result.points[-1], result.model)]:
        assert point.metrics == pytest.approx(evaluate_plain(model), rel=1e-5)
        assert point.score == point.metrics["accuracy"]
    return result


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("loss_function", [classification_loss, loss], ids=["built-in", "custom"])
def test_each_point_matches_a_plain_evaluation(engine, loss_function):
    train_and_check(make_task(loss=loss_function, metrics=F1), lu.LayUp(2), engine=engine)


@pytest.mark.slow
def test_all_ranks_get_the_metrics_and_only_the_leader_computes_them(tmp_path):
    leader, other = lu.launch(train_with_metrics, 2, [lu.DDP(2), lu.LayUp(2)], (X, Y), TEST, tmp_path)
    for (metrics, model), (other_metrics, _) in zip(leader, other, strict=True):
        assert metrics == other_metrics
        assert len(metrics) >= 3
        assert all(list(each) == ["accuracy", "loss", "f1"] for each in metrics)
        assert metrics[-1] == pytest.approx(evaluate_plain(model), rel=1e-5)


@pytest.mark.parametrize("batch_size", [1, 7, 100])
def test_macro_f1_does_not_depend_on_the_test_batches(batch_size):
    result = train_and_check(make_task(test=DataLoader(TensorDataset(*TEST), batch_size), metrics=F1))
    batches = zip(TEST_X.split(batch_size), TEST_Y.split(batch_size))
    mean_over_batches = torch.tensor([evaluate_plain(result.model, *batch)["f1"] for batch in batches]).mean().item()
    assert (mean_over_batches == pytest.approx(result.metrics["f1"])) == (batch_size == 100)


def test_built_in_loss_and_accuracy_share_one_forward_pass():
    def count_test_samples(**options):
        counts = []
        model = mlp()
        model.register_forward_hook(lambda module, _, out: counts.append(0 if module.training else len(out)))
        marks = []
        result = train(
            make_task(model, **options), evaluate_every=48, on_evaluation=lambda *_: marks.append(sum(counts))
        )
        assert list(result.metrics) == ["accuracy", "loss"]
        return marks[1] - marks[0]

    assert count_test_samples() == len(TEST_X)
    assert count_test_samples(loss=loss) == 2 * len(TEST_X)


def test_task_without_accuracy_has_the_loss_as_its_score():
    result = train(make_task(accuracy=None, metrics=F1))
    expected = evaluate_plain(result.model)
    assert result.metrics == pytest.approx({"loss": expected["loss"], "f1": expected["f1"]})
    assert result.score == result.metrics["loss"]


def test_functions_that_change_their_arguments_do_not_affect_each_other():
    def predict(module, batch):
        return module(batch.pop("x").mul_(2) / 2), batch.pop("y")

    def destructive_f1(logits, labels):
        value = macro_f1(logits, labels)
        logits.zero_()
        return value

    task = lu.Task(
        mlp,
        {"x": X, "y": Y},
        {"x": TEST_X.clone(), "y": TEST_Y},
        loss=lambda module, batch: F.cross_entropy(*predict(module, batch)),
        accuracy=lambda module, batch: torch.eq((pair := predict(module, batch))[0].argmax(1), pair[1]).float().mean(),
        metrics={"first": destructive_f1, "f1": macro_f1},
        predict=predict,
    )
    result = train(task)
    expected = evaluate_plain(result.model)
    assert result.metrics == pytest.approx({**expected, "first": expected["f1"]})


class Recurrent(nn.Linear):
    hidden = 0.0

    def forward(self, x):
        self.hidden = self.hidden + 0.1
        return super().forward(x + self.hidden)


def test_each_pass_starts_from_the_trained_state_of_the_model():
    loader = DataLoader(TensorDataset(*TEST), 16)
    result = train(make_task(partial(Recurrent, 6, 3), loader, metrics=F1))
    model = copy.deepcopy(result.model)
    logits = torch.cat([model(x) for x, _ in loader]).detach()
    assert result.metrics == pytest.approx(evaluate_plain(nn.Identity(), logits))


@pytest.mark.parametrize("accuracy", [classification_accuracy, None])
def test_features_that_hooks_collect_reach_only_their_own_loss(accuracy):
    features = []

    def make_model():
        model = mlp()
        model[0].register_forward_hook(lambda module, inputs, output: features.append(output.square().mean()))
        return model

    def penalized(module, batch):
        value = loss(module, batch) + sum(features)
        features.clear()
        return value

    def direct(module, batch):
        return loss(module, batch) + module[0](batch[0]).square().mean()

    options = {"accuracy": accuracy, "metrics": F1, "predict": lambda module, batch: (module(batch[0]), batch[1])}
    with pytest.warns(UserWarning, match="one at a time"):
        result = train(make_task(make_model, loss=penalized, **options), lu.LayUp(2), evaluate_every=32)
    expected = train(make_task(loss=direct, **options), lu.LayUp(2), evaluate_every=32)
    assert result.points[0].metrics == pytest.approx(expected.points[0].metrics)
    assert result.metrics["loss"] == pytest.approx(direct(result.model, TEST).item())
    assert result.curve(metric="loss")[1] == pytest.approx(expected.curve(metric="loss")[1], rel=0.05)


def test_predictions_keep_the_order_of_the_test_set_in_every_form():
    received = []

    def predict(module, batch):
        x, y = batch
        return {"rows": x, "kept": x[y > 0].numpy()}, [f"class {label}" for label in y.tolist()]

    train(make_task(metrics={"any": lambda *pair: received.append(pair) or 0}, predict=predict), samples=BATCH)
    predictions, targets = received[-1]
    assert torch.equal(predictions["rows"], TEST_X)
    assert predictions["kept"].tolist() == TEST_X[TEST_Y > 0].tolist()
    assert targets == [f"class {label}" for label in TEST_Y.tolist()]


def test_metric_that_rejects_a_single_batch_is_accepted():
    def auc(logits, labels):
        return roc_auc_score(labels, logits.softmax(1), multi_class="ovr")

    result = train(make_task(test=DataLoader(TensorDataset(*TEST), 2), metrics={"auc": auc}))
    assert result.metrics["auc"] == pytest.approx(auc(result.model(TEST_X).detach(), TEST_Y))


@pytest.mark.slow
def test_torchmetrics_match_scikit_learn_and_stay_unchanged(tmp_path):
    torchmetrics = pytest.importorskip("torchmetrics")
    metric = torchmetrics.F1Score("multiclass", num_classes=3, average="macro")
    train_and_check(make_task(metrics={"f1": metric}))
    train_and_check(make_task(metrics=torchmetrics.MetricCollection({"f1": metric})))
    assert not metric.update_called


def test_module_keeps_no_state_between_evaluations():
    class Count(nn.Module):
        total = 0

        def forward(self, predictions, targets):
            self.total += len(targets)
            return self.total

    result = train(make_task(metrics={"count": Count()}), evaluate_every=48)
    assert result.curve(metric="count")[1] == [61, 61, 61]


class Balanced(nn.Module):
    """A criterion that weights the classes by how rare they have been in training."""

    def __init__(self):
        super().__init__()
        self.counts = torch.ones(3)

    def forward(self, module, batch):
        if self.training:
            self.counts += batch[1].bincount(minlength=3)
        return F.cross_entropy(module(batch[0]), batch[1], weight=1 / self.counts)


@pytest.mark.parametrize("accuracy", [classification_accuracy, None])
@pytest.mark.parametrize("wrap", [lambda criterion: criterion, lambda criterion: lambda *pair: criterion(*pair)])
def test_test_labels_do_not_reach_the_state_of_a_criterion(wrap, accuracy):
    criteria = [Balanced(), Balanced()]
    for criterion, labels in zip(criteria, [TEST_Y, torch.zeros_like(TEST_Y)]):
        train(make_task(test=(TEST_X, labels), loss=wrap(criterion), accuracy=accuracy))
        assert criterion.training
    assert criteria[0].counts.tolist() == criteria[1].counts.tolist()
    assert criteria[0].counts.sum() > len(X)


def training_only_loss(module, batch):
    assert module.training, "no targets in evaluation mode"
    return loss(module, batch)


@pytest.mark.parametrize("options", [{"loss": training_only_loss}, {"test": (TEST_X, TEST_Y.int())}])
def test_loss_that_fails_on_test_data_costs_only_the_test_loss(options):
    with pytest.warns(UserWarning, match="The test loss is NaN, because the loss fails"):
        result = train(make_task(metrics=F1, **options))
    assert not result.unscored
    assert result.metrics == pytest.approx({**evaluate_plain(result.model), "loss": math.nan}, nan_ok=True)
    assert_same(result.model, train(make_task()).model)


def test_later_failure_of_a_metric_keeps_the_score_and_the_run():
    points = []

    def failing(logits, labels):
        return 1 / (not points)

    task = make_task(metrics={"failing": failing, **F1})
    result = train(task, target=1.0, evaluate_every=32, on_evaluation=lambda point, _: points.append(point))
    assert result.samples == len(X)
    assert result.unscored.startswith("ZeroDivisionError")
    assert result.metrics == pytest.approx({**evaluate_plain(result.model), "failing": math.nan}, nan_ok=True)


def test_metric_that_rejects_non_finite_predictions_is_nan():
    task = make_task(metrics={"r2": lambda p, t: r2_score(t, p)}, predict=lambda _, batch: (batch[1] / 0, batch[1]))
    result = train(task)
    assert math.isnan(result.metrics["r2"])
    assert not result.unscored


def ragged(module, batch):
    return torch.zeros(len(batch[0]), len(batch[0])), batch[1]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"accuracy": lambda module, batch: {"accuracy": 1.0}}, r"Task\(metrics="),
        ({"accuracy": lambda module, batch: torch.ones(3)}, r"Task\(metrics="),
        ({"metrics": [macro_f1]}, "a dict of functions"),
        ({"metrics": {"loss": macro_f1}}, "cannot be named 'loss'"),
        ({"metrics": {"f1": "macro"}}, r"metrics\['f1'\]"),
        ({"metrics": {"r2": r2_score}}, "takes the targets first"),
        ({"metrics": {"f1": partial(f1_score, average="macro")}}, "takes the targets first"),
        ({"metrics": {"f1": lambda logits, _: logits.mean(0)}}, "instead of one number"),
        ({"metrics": {"f1": lambda *_: {"f1": 1}}}, "instead of one number"),
        ({"predict": loss}, "no effect without metrics="),
        ({"metrics": F1, "predict": lambda module, batch: module(batch[0])}, "Return a tuple"),
        ({"metrics": F1, "predict": lambda module, batch: (loss(module, batch), batch[1])}, "a batch dimension"),
        ({"metrics": F1, "predict": lambda module, batch: (batch, batch[1])}, "one item per sample"),
        ({"metrics": F1, "predict": ragged}, "one row per token"),
        ({"metrics": F1, "loss": loss, "accuracy": None}, "needs predict="),
    ],
)
def test_bad_metrics_are_rejected_before_training(options, message):
    with pytest.raises(lu.ArgumentError, match=message):
        train(make_task(**options), on_evaluation=lambda *_: pytest.fail("The run has started."))


def test_metrics_reach_the_summary_the_plot_json_and_checkpoints(tmp_path):
    task = make_task(metrics={"f1": macro_f1, "$\\undefined$": lambda *_: math.nan})
    result = train(task, evaluate_every=48, save=tmp_path / "run.pt")
    assert f"loss {result.metrics['loss']:.4g}, f1 {result.metrics['f1']:.4g}" in result.summary()
    assert "drift_layers" not in repr(result.points[0])

    expected = [point.metrics["f1"] for point in result.points]
    axes = result.plot(ax=Figure().subplots(), metric="f1")
    assert (list(axes.lines[0].get_ydata()), axes.get_ylabel()) == (expected, "test f1")
    result.plot(ax=axes, metric="$\\undefined$").figure.savefig(tmp_path / "plot.png")
    with pytest.raises(lu.ArgumentError, match="'accuracy', 'loss', 'f1'"):
        result.curve(metric="F1")

    loaded = lu.Result.from_dict(json.loads(result.to_json(tmp_path / "run.json").read_text()))
    assert loaded.metrics == pytest.approx(result.metrics, nan_ok=True)
    resumed = lu.resume(tmp_path / "run.pt", task=task, samples=2 * len(X), progress=False)
    assert resumed.curve(metric="f1")[1][:3] == expected
    assert resumed.metrics["f1"] == pytest.approx(evaluate_plain(resumed.model)["f1"])


def test_points_that_were_stored_without_metrics_have_their_score():
    stored = train(make_task()).to_dict()
    for point in stored["points"]:
        del point["metrics"]
    result = lu.Result.from_dict(stored)
    assert result.metrics == {"accuracy": result.score}


def test_metrics_reach_a_comparison(tmp_path):
    task = make_task(metrics={"f1": macro_f1, "seed": lambda *_: 7})
    options = {"samples": len(X), "batch_size": BATCH, "lr": 0.3, "seeds": 1, "target": 0.5, "progress": False}
    comparison = lu.compare(task, {"one": lu.SGD()}, engine="virtual", **options)
    [run] = comparison.results["one"]
    expected = evaluate_plain(run.model)

    with comparison.to_csv(tmp_path / "runs.csv").open() as file:
        [row] = csv.DictReader(file)
    assert [float(row[key]) for key in ("accuracy", "test_loss", "test_f1")] == pytest.approx(list(expected.values()))
    assert (row["seed"], row["test_seed"]) == ("0", "7.0")
    assert f"{expected['f1']:.4g}" in repr(comparison)

    axes = comparison.plot(ax=Figure().subplots(), metric="loss")
    [line] = axes.lines  # The target is an accuracy, so it is not drawn.
    assert line.get_ydata()[-1] == pytest.approx(expected["loss"])
