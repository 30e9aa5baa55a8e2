"""Custom models, data and losses either train as in a plain PyTorch loop or raise a clear error."""

import itertools
import math
import re
import warnings
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import recipes
import torch
import torch.nn.functional as F
from torch import nn

import minilayup as lu
from minilayup.display import progress
from minilayup.errors import ArgumentError
from minilayup.trainer.checkpoint import file as checkpoint
from minilayup.trainer.results.score import eval_batch_size, score, split_indices

RNG = torch.Generator().manual_seed(0)
X = torch.randn(200, 6, generator=RNG)
Y = (X @ torch.randn(6, 3, generator=RNG)).argmax(1)
STEPS = 20
BATCH = 10


def cross_entropy(module, batch):
    return F.cross_entropy(module(batch[0]), batch[1])


def make_task(model=lambda: nn.Linear(6, 3), data=(X, Y), loss=cross_entropy, **options):
    return lu.Task(model, data, options.pop("test", data), loss, **options)


def train(task, **options):
    defaults = {
        "samples": STEPS * BATCH,
        "batch_size": BATCH,
        "rule": lu.rules.SGD(0.1),
        "progress": False,
        "trace": False,
    }
    return lu.train(task, lu.SGD(), shuffle=False, **{**defaults, **options})


def train_with_torch_optim(model, loss=cross_entropy, data=(X, Y)):
    """Train a model on the same batches as `train`, in a standard PyTorch loop."""
    optimizer = torch.optim.SGD(model.train().parameters(), 0.1)
    for step in range(STEPS):
        indices = slice(step * BATCH % len(X), step * BATCH % len(X) + BATCH)
        optimizer.zero_grad()
        loss(model, tuple(column[indices] for column in data)).backward()
        optimizer.step()
    return model


def has_same_state(model, other):
    pairs = zip(model.state_dict().values(), other.state_dict().values(), strict=True)
    return all(torch.equal(a, b) for a, b in pairs)


# Models


def make_batch_norm_model():
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 3))


def test_model_in_eval_mode_is_switched_to_training_mode():
    result = train(make_task(make_batch_norm_model().eval()))
    assert result.model[1].num_batches_tracked == STEPS
    assert has_same_state(result.model, train_with_torch_optim(make_batch_norm_model()))


class CachingModel(nn.Module):
    """A model that stores its last activations in an attribute."""

    def __init__(self):
        super().__init__()
        self.body = nn.Linear(6, 8)
        self.head = nn.Linear(8, 3)

    def forward(self, x):
        self.cache = {"features": [self.body(x).relu()]}
        return self.head(self.cache["features"][0])


def test_cached_activations_are_copied_without_their_graph():
    torch.manual_seed(1)
    model = CachingModel()
    model(X[:2])

    def make_model():
        model(X[:2])
        return model

    assert has_same_state(train(make_task(model)).model, train(make_task(make_model)).model)
    assert model.cache["features"][0].grad_fn is not None  # The original model is unchanged.


def test_uncopyable_attribute_is_named_in_the_error():
    model = CachingModel()
    model.body.data = (row for row in X)
    with pytest.raises(ArgumentError, match=r"attribute 'body.data' of type generator"):
        train(make_task(model))


def test_replacing_a_parameter_in_forward_is_rejected():
    class ReplacingLinear(nn.Linear):
        def forward(self, x):
            self.weight = nn.Parameter(self.weight.detach().clamp(-1, 1))
            return super().forward(x)

    with pytest.raises(ArgumentError, match=r"replaces its parameter 'weight'.*self\.weight\.copy_"):
        train(make_task(lambda: ReplacingLinear(6, 3)))


# Losses


def gradient_penalty(module, batch):
    x = batch[0].clone().requires_grad_(True)
    out = module(x)
    (input_gradient,) = torch.autograd.grad(out.sum(), x, create_graph=True)
    return F.cross_entropy(out, batch[1]) + 0.1 * input_gradient.square().mean()


def physics_informed_loss(module, batch):
    """Compute a gradient penalty on samples that already require gradients, as physics-informed networks do."""
    out = module(batch[0])
    (input_gradient,) = torch.autograd.grad(out.sum(), batch[0], create_graph=True)
    return F.cross_entropy(out, batch[1]) + 0.1 * input_gradient.square().mean()


def make_mlp():
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3))


@pytest.mark.parametrize("loss", [gradient_penalty, physics_informed_loss])
def test_loss_with_input_gradients_trains_and_evaluates(loss):
    data = X.clone().requires_grad_(loss is physics_informed_loss), Y
    result = train(make_task(make_mlp, data, loss))
    assert has_same_state(result.model, train_with_torch_optim(make_mlp(), loss, data))
    assert result.score < result.points[0].score
    assert not result.unscored


def test_precomputed_features_are_detached():
    body = nn.Linear(6, 6)
    data = body(X), Y
    result = train(make_task(make_mlp, data))
    assert has_same_state(result.model, train_with_torch_optim(make_mlp(), data=(data[0].detach(), Y)))
    assert body.weight.grad is None


def test_trainable_tensor_outside_the_model_is_rejected():
    scale = torch.ones((), requires_grad=True)
    with pytest.raises(ArgumentError, match="outside the model"):
        train(make_task(make_mlp, loss=lambda module, batch: cross_entropy(module, batch) * scale))


# Data


def masked_mse(module, batch):
    known = ~batch[1].isnan()
    return F.mse_loss(module(batch[0])[known], batch[1][known])


def test_nan_labels_are_accepted_only_if_the_loss_masks_them():
    y = X @ torch.ones(6, 3)
    y[::3, 1] = math.nan
    result = train(make_task(make_mlp, (X, y), masked_mse))
    assert result.score < result.points[0].score
    assert has_same_state(result.model, train_with_torch_optim(make_mlp(), masked_mse, (X, y)))
    with pytest.raises(ArgumentError, match=r"sample 0, .* loss nan.*known = ~y.isnan"):
        train(make_task(make_mlp, (X, y), lambda module, batch: F.mse_loss(module(batch[0]), batch[1])))


def test_nan_is_located_in_channels_last_images():
    x = torch.randn(20, 3, 4, 4).to(memory_format=torch.channels_last)
    x[7, 1, 2, 3] = math.nan

    def make_model():
        return nn.Sequential(nn.Flatten(), nn.Linear(48, 3))

    with pytest.raises(ArgumentError, match="sample 7,"):
        train(make_task(make_model, (x, Y[:20])))


def test_lists_of_samples_and_of_fields_train_identically():
    expected = train(make_task(make_mlp)).model
    assert has_same_state(train(make_task(make_mlp, list(zip(X, Y)))).model, expected)
    assert has_same_state(train(make_task(make_mlp, [X, Y])).model, expected)  # A list of fields.
    dict_samples = [{"x": x, "y": y} for x, y in zip(X, Y)]

    def loss(module, batch):
        return F.cross_entropy(module(batch["x"]), batch["y"])

    assert has_same_state(train(make_task(make_mlp, dict_samples, loss)).model, expected)


def test_list_subclass_is_read_through_its_getitem():
    class Doubled(list):
        def __getitem__(self, index):
            return 2 * super().__getitem__(index)

    batch = make_task(make_mlp, Doubled(range(10))).train.batch(torch.tensor([1, 3]))
    assert torch.equal(batch, torch.tensor([2, 6]))


def test_variable_length_samples_train_with_a_collate_fn():
    sentences = [torch.arange(1, 2 + k % 5) for k in range(60)]

    def pad(data):
        return nn.utils.rnn.pad_sequence(data, batch_first=True)

    def token_loss(module, batch):
        return F.cross_entropy(module(batch).flatten(0, 1), batch.flatten(), ignore_index=0)

    def model():
        return nn.Sequential(nn.Embedding(7, 8), nn.Linear(8, 7))

    with pytest.raises(ArgumentError, match=r"Task\(collate_fn="):
        make_task(model, sentences, token_loss)
    with pytest.raises(RuntimeError, match="each tensor to be equal size"):
        train(make_task(model, list(enumerate(sentences)), token_loss))
    result = train(make_task(model, sentences, token_loss, collate_fn=pad))
    assert result.score < result.points[0].score
    loader = torch.utils.data.DataLoader(sentences, 10, collate_fn=pad)
    assert make_task(model, loader, token_loss).train.batch(torch.arange(5)).shape == (5, 5)


# Evaluation


@pytest.mark.parametrize(("count", "size"), [(501, 500), (501, 64), (7, 64), (64, 64), (1, 1), (130, 64), (100, 7)])
def test_evaluation_batches_partition_the_test_set_evenly(count, size):
    batches = split_indices(count, size)
    lengths = [len(indices) for indices in batches]
    assert sorted(torch.cat(batches).tolist()) == list(range(count))
    assert max(lengths) - min(lengths) <= 1
    assert max(lengths) <= 1.5 * size


def test_built_in_tasks_use_larger_evaluation_batches():
    built_in = lu.tasks.quadratic()
    assert eval_batch_size(built_in, 8) == 500
    assert eval_batch_size(built_in, 800) == 800
    assert eval_batch_size(make_task(make_mlp), 8) == 8


def test_score_is_independent_of_sample_order():
    task = make_task(make_mlp)
    model = make_mlp()
    order = Y.argsort()  # Sorted by class.
    assert score(model, make_task(make_mlp, (X[order], Y[order])), 32) == pytest.approx(
        score(model, task, 32), rel=1e-5
    )
    assert score(model, task, 32) == pytest.approx(cross_entropy(model, (X, Y)).item(), rel=1e-5)


def test_trained_model_survives_an_evaluation_error(tmp_path):
    calls = []

    def accuracy(module, batch):
        calls.append(len(batch[1]))
        if len(calls) > 30:
            raise MemoryError("out of memory")
        return lu.tasks.classification_accuracy(module, batch)

    file = tmp_path / "result.pt"
    result = train(make_task(make_mlp, accuracy=accuracy), save=file)
    assert has_same_state(result.model, train_with_torch_optim(make_mlp()))
    assert math.isnan(result.score)
    assert not math.isnan(result.points[0].score)
    assert ".model, but evaluation failed: MemoryError: out of memory" in result.summary()
    assert max(calls) == BATCH
    resumed = lu.resume(
        file, samples=2 * STEPS * BATCH, task=make_task(make_mlp, accuracy=lu.tasks.classification_accuracy)
    )
    assert resumed.samples == 2 * STEPS * BATCH
    assert not math.isnan(resumed.score)


def test_checkpoint_is_written_before_the_last_callback(tmp_path):
    file = tmp_path / "result.pt"
    existed = []
    train(make_task(make_mlp), save=file, on_evaluation=lambda point, model: existed.append(file.exists()))
    assert existed[-2:] == [False, True]


def test_diverged_weights_do_not_overwrite_the_checkpoint(tmp_path):
    file = tmp_path / "result.pt"
    last = (STEPS - 1) * BATCH

    def diverge_at_last_step(samples):
        return math.inf if samples == last else 1.0

    with (
        pytest.raises(lu.Diverged, match="are not finite at the end"),
        pytest.warns(UserWarning, match="The schedule keeps"),
    ):
        train(make_task(make_mlp), save=file, save_every=last, schedule=diverge_at_last_step)
    assert checkpoint.read(file)["samples"] == last


def test_evaluation_error_stops_a_run_with_a_target():
    calls = []

    def accuracy(module, batch):
        calls.append(1)
        if len(calls) > 30:
            raise MemoryError("out of memory")
        return lu.tasks.classification_accuracy(module, batch) / 2

    result = lu.train(make_task(make_mlp, accuracy=accuracy), lu.SGD(), target=0.99, batch_size=BATCH, progress=False)
    assert result.unscored == "MemoryError: out of memory"


def test_classification_accuracy_rejects_a_single_logit():
    def make_model():
        return nn.Linear(6, 1)

    def loss(module, batch):
        return F.binary_cross_entropy_with_logits(module(batch[0]).squeeze(1), batch[1].gt(0).float())

    with pytest.raises(ArgumentError, match=r"the model returned \[10, 1\] for labels \[10\].*squeeze"):
        train(make_task(make_model, loss=loss, accuracy=lu.tasks.classification_accuracy))


def test_drift_supports_complex_and_half_precision_weights():
    class ComplexModel(nn.Module):
        def __init__(self):
            super().__init__()
            self.weight = nn.Parameter(torch.randn(6, 3, dtype=torch.complex64))

        def forward(self, x):
            return (x.to(torch.complex64) @ self.weight).abs()

    options = {"samples": 400, "batch_size": BATCH, "engine": "virtual", "progress": False}
    for model in (ComplexModel, lambda: nn.Sequential(nn.Linear(6, 3)).half()):
        data = (X, Y) if model is ComplexModel else (X.half(), Y)
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            result = lu.train(make_task(model, data), lu.LayUp(2), **options)
        assert any(point.drift > 0 for point in result.points)
        assert result.score < result.points[0].score


# Concurrent runs


@pytest.mark.sampled
@pytest.mark.parametrize("engine", ["threads", "virtual"])
def test_concurrent_runs_are_initialized_from_their_seeds(engine):
    deep = make_task(
        lambda: nn.Sequential(nn.Linear(6, 8), *(nn.Linear(8, 8) for _ in range(20)), nn.Linear(8, 3)),
        test=(X[:BATCH], Y[:BATCH]),
    )
    options = {"samples": 4 * BATCH, "engine": engine, "rule": lu.rules.SGD(0.0)}
    with ThreadPoolExecutor(4) as pool:
        concurrent = list(pool.map(lambda seed: train(deep, **options, seed=seed).model, [0, 1] * 4))
    sequential = [train(deep, **options, seed=seed).model for seed in (0, 1)]
    assert all(has_same_state(sequential[k % 2], model) for k, model in enumerate(concurrent))


# Models that modify their state in the forward pass


class MaxNormLinear(nn.Linear):
    """A layer that applies a max-norm constraint, in place or by assignment, and tracks a running input mean."""

    def __init__(self, in_place):
        super().__init__(6, 3)
        self.register_buffer("mean", torch.ones(6))
        self.in_place = in_place

    def forward(self, x):
        constrained = torch.renorm(self.weight.data, p=2, dim=0, maxnorm=0.5)
        if self.in_place:
            self.weight.data.copy_(constrained)
        else:
            self.weight.data = constrained
        out = super().forward(x * self.mean)  # The backward pass needs the old mean.
        mean = 0.9 * self.mean + 0.1 * x.mean(0).abs()
        if self.in_place:
            self.mean = mean.clone()
        else:
            self.mean = mean
        return out


@pytest.mark.sampled
@pytest.mark.parametrize("engine", ["threads", "virtual"])
@pytest.mark.parametrize("method", [lu.SGD(), lu.LayUp(1), lu.Hogwild(1), lu.SyncSGD(1)])
def test_reassigning_weights_and_buffers_matches_torch_optim(method, engine):
    def model(in_place=False):
        torch.manual_seed(1)
        return MaxNormLinear(in_place)

    options = {"samples": STEPS * BATCH, "batch_size": BATCH, "rule": lu.rules.SGD(0.1), "progress": False}
    result = lu.train(make_task(model), method, shuffle=False, engine=engine, **options)
    expected = train_with_torch_optim(model())
    assert has_same_state(result.model, expected)
    assert has_same_state(expected, train_with_torch_optim(model(in_place=True)))
    assert result.points[-1].score_worker0 == result.score


def test_modifying_stashed_weights_is_rejected():
    with pytest.raises(ArgumentError, match=r"modifies its parameter 'weight'.*weights='live'"):
        lu.train(make_task(lambda: MaxNormLinear(False)), lu.Hogwild(1, weights="stashed"), samples=40, batch_size=4)


# Conventions of other training libraries


def test_epochs_and_lr_are_equivalent_to_samples_and_rule():
    result = lu.train(make_task(make_mlp), lu.SGD(), epochs=2, lr=0.1, batch_size=BATCH, shuffle=False, progress=False)
    assert result.samples == 2 * len(X)
    assert result.settings["lr"] == 0.1
    expected = train(make_task(make_mlp), samples=2 * len(X))
    assert has_same_state(result.model, expected.model)
    adam = lu.train(
        make_task(make_mlp), lu.SGD(), epochs=0.5, lr=0.01, rule=lu.rules.AdamW(), progress=False, batch_size=BATCH
    )
    assert adam.samples == len(X) // 2
    assert "AdamW(lr=0.01" in adam.settings["rule"]


@pytest.mark.parametrize(
    ("arguments", "pattern"),
    [
        ({"clip": 1.0}, r"no argument 'clip'.*max_grad_norm="),
        ({"rule": torch.optim.AdamW}, r"rule=AdamW is a torch.optim optimizer.*optimizer="),
        ({"rule": torch.optim.SGD(nn.Linear(1, 1).parameters(), 0.1)}, r"rule=SGD is .*optimizer="),
        ({"workers": 2}, r"lu.LayUp\(workers=2\)"),
        ({"device": "cuda"}, r"devices="),
        ({"batchsize": 2}, r"argument='batchsize' is not known. Did you mean 'batch_size'"),
        ({"epochs": 1, "samples": 10}, r"epochs=1 and samples=10"),
        ({"epochs": 0}, r"epochs=0"),
    ],
)
def test_common_argument_mistakes_get_a_hint(arguments, pattern):
    with pytest.raises(ArgumentError, match=pattern):
        lu.train(make_task(make_mlp), lu.SGD(), **{"epochs": 1, **arguments})


class Output:
    """A model output in the style of Hugging Face Transformers."""

    def __init__(self, logits):
        self.logits = logits
        self.loss = logits.square().mean()


class OutputObjectLinear(nn.Linear):
    def forward(self, x):
        return Output(super().forward(x))


def test_transformers_style_outputs_are_handled():
    task = make_task(
        lambda: OutputObjectLinear(6, 3), loss=lu.tasks.classification_loss, accuracy=lu.tasks.classification_accuracy
    )
    assert train(task).score > 0.5
    with pytest.raises(ArgumentError, match=r"not Output.*module\(\*\*batch\).loss"):
        train(make_task(lambda: OutputObjectLinear(6, 3), loss=lambda module, batch: module(batch[0])))


def test_progress_is_printed_as_lines_without_a_terminal(monkeypatch, capsys):
    now = [0.0]
    monkeypatch.setattr(progress, "time", SimpleNamespace(perf_counter=lambda: now[0]))
    bar = progress.progress_bar(1000, "samples", "LayUp")
    for seconds in range(0, 601, 10):
        now[0] = float(seconds)
        bar.update(10)
    with bar.external_write_mode():
        bar.close()
    lines = capsys.readouterr().err.splitlines()
    assert lines[0] == "LayUp: 40 of 1,000 samples after 30 s, about 720 s left"
    assert 10 < len(lines) < 20
    assert progress.progress_bar(1000, "samples", "LayUp", show=False).disable


def test_progress_shows_the_latest_training_loss_and_score(monkeypatch, capsys):
    times = (2.0**power for power in itertools.count(6))  # Every update is due for a line.
    monkeypatch.setattr(progress, "time", SimpleNamespace(perf_counter=lambda: next(times)))
    points = []
    reported = []

    def watch(handle):
        if len(points) > 2:
            reported.append((capsys.readouterr().err.splitlines()[-1], points[-1].score))
            handle.stop()

    def constant(module, batch):
        return cross_entropy(module, batch) * 0 + (2.5 if module.training else 7.0)

    task = make_task(loss=constant, accuracy=lu.tasks.classification_accuracy)
    callbacks = {"watch": watch, "on_evaluation": lambda point, _: points.append(point)}
    train(task, samples=10**9, progress=True, evaluate_every=2 * BATCH, **callbacks)
    line, accuracy = reported[0]
    assert line.endswith(f" s left; training loss 2.5, test accuracy {accuracy:.1%}")


def test_no_time_is_left_once_the_last_batch_exceeds_the_total(monkeypatch, capsys):
    now = [0.0]
    monkeypatch.setattr(progress, "time", SimpleNamespace(perf_counter=lambda: now[0]))
    bar = progress.progress_bar(1000, "samples", "LayUp")
    now[0] = 40.0
    bar.update(1024)
    assert capsys.readouterr().err == "LayUp: 1,024 of 1,000 samples after 40 s\n"


def test_remaining_time_after_a_checkpoint_depends_only_on_the_new_samples(monkeypatch, capsys, tmp_path):
    now = [0.0]
    monkeypatch.setattr(progress, "time", SimpleNamespace(perf_counter=lambda: now[0]))
    bar = progress.progress_bar(1000, "samples", "LayUp", initial=900)
    now[0] = 40.0
    bar.update(40)
    assert capsys.readouterr().err == "LayUp: 940 of 1,000 samples after 40 s, about 60 s left\n"

    spy = Mock(wraps=progress.progress_bar)
    monkeypatch.setattr("minilayup.trainer.engines.segments.progress_bar", spy)
    train(make_task(), samples=4 * BATCH, save=tmp_path / "run.pt", save_every=2 * BATCH)
    assert [call.args[-1] for call in spy.call_args_list] == [0, 2 * BATCH]


@pytest.mark.parametrize("batch_size", [2, 8])
def test_micro_batches_keep_strings_with_their_samples(batch_size):
    def loss(module, batch):
        assert tuple(batch["tags"][1]) == tuple(batch["label"])
        return F.cross_entropy(module(batch["x"]), torch.tensor(list(map(int, batch["label"]))))

    samples = [{"x": x, "label": str(y), "tags": ["a", str(y)]} for x, y in zip(recipes.X, recipes.Y.tolist())]
    task = lu.Task(recipes.mlp, samples, samples, loss)
    result = recipes.train(task, lr=0.05, batch_size=batch_size, micro_batches=2)
    recipes.assert_same(result.model, recipes.train_plain(batch_size=batch_size), atol=1e-6)


@pytest.mark.parametrize("target", [0.0, -3.0])
def test_loss_target_may_be_zero_or_negative(target, tmp_path):
    shifted = recipes.make_task(loss=lambda module, batch: recipes.loss(module, batch) - 0.8 + target)
    options = {"samples": 4000, "evaluate_every": 96, "lr": 0.1}
    result = recipes.train(shifted, target=target, save=tmp_path / "run.pt", **options)
    assert 0 < result.samples == recipes.train(target=0.8, **options).samples < 4000
    assert lu.resume(tmp_path / "run.pt", task=shifted).samples == result.samples


def test_logged_time_continues_across_checkpoints(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(progress, "time", SimpleNamespace(perf_counter=itertools.count(step=30).__next__))
    recipes.train(save=tmp_path / "run.pt", save_every=24, evaluate_every=8, progress=True)
    seconds = list(map(int, re.findall(r"after (\d+) s", capsys.readouterr().err)))
    assert len(seconds) >= 4
    assert seconds == sorted(set(seconds))


def test_annotations_may_use_names_that_only_a_type_checker_knows():
    class Net(nn.Linear):
        def __init__(self, config: Unknown = None):  # noqa: F821
            super().__init__(2, 1)

        def train(self, mode: Unknown = True):  # noqa: F821
            return super().train(mode)

    class Optimizer(torch.optim.SGD):
        def __init__(self, params: Unknown, lr: Unknown = 0.1):  # noqa: F821
            super().__init__(params, lr)

        def step(self, closure: Unknown = None):  # noqa: F821
            return super().step(closure)

    def augment(batch: Unknown, seed, index):  # noqa: F821
        return batch

    def on_evaluation(point: Unknown, model):  # noqa: F821
        return False

    data = torch.ones(8, 2)
    task = lu.Task(Net, data, data, lambda model, batch: model(batch).square().mean(), augment=augment)
    options = {"optimizer": Optimizer, "on_evaluation": on_evaluation, "engine": "virtual", "progress": False}
    result = lu.train(task, lu.SGD(), samples=16, batch_size=4, **options)
    assert result.score < result.points[0].score
