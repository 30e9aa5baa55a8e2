"""Models, data and losses as people bring them: they train as in a plain loop of PyTorch, or are refused in words."""

from __future__ import annotations

import math
import warnings
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import minilayup as lu
from minilayup.errors import ArgumentError
from minilayup.runtime.checkpoint import file as checkpoint
from minilayup.runtime.engines import progress
from minilayup.runtime.results.score import parts, rows_at_once, score

SEED = torch.Generator().manual_seed(0)
X = torch.randn(200, 6, generator=SEED)
Y = (X @ torch.randn(6, 3, generator=SEED)).argmax(1)
STEPS, BATCH = 20, 10


def cross_entropy(module, batch):
    return F.cross_entropy(module(batch[0]), batch[1])


def brought(model=lambda: nn.Linear(6, 3), rows=(X, Y), loss=cross_entropy, **more):
    return lu.Task(model, rows, more.pop("test", rows), loss, **more)


def trained(task, **options):
    told = {"samples": STEPS * BATCH, "batch_size": BATCH, "rule": lu.rules.SGD(0.1), "progress": False, "trace": False}
    return lu.train(task, lu.SGD(), shuffle=False, **{**told, **options})


def plainly(model, loss=cross_entropy, rows=(X, Y)):
    """The same steps in a loop as everybody writes it."""
    optimiser = torch.optim.SGD(model.train().parameters(), 0.1)
    for step in range(STEPS):
        part = slice(step * BATCH % len(X), step * BATCH % len(X) + BATCH)
        optimiser.zero_grad()
        loss(model, tuple(column[part] for column in rows)).backward()
        optimiser.step()
    return model


def same(one, other):
    pairs = zip(one.state_dict().values(), other.state_dict().values(), strict=True)
    return all(torch.equal(a, b) for a, b in pairs)


# -- models ------------------------------------------------------------------------------------------------------------
def with_statistics():
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 3))


def test_a_model_that_was_evaluated_before_is_trained_like_any_other():
    run = trained(brought(with_statistics().eval()))
    assert run.model[1].num_batches_tracked == STEPS
    assert same(run.model, plainly(with_statistics()))


def test_a_part_that_was_frozen_by_eval_stays_frozen_and_so_it_comes_back():
    model = with_statistics()
    model[1].eval()
    run = trained(brought(model))
    assert run.model[1].num_batches_tracked == 0
    assert run.model.training and not run.model[1].training


class Keeps(nn.Module):
    """Keeps what it has computed, for whoever wants to look at it."""

    def __init__(self):
        super().__init__()
        self.body, self.head = nn.Linear(6, 8), nn.Linear(8, 3)

    def forward(self, x):
        self.seen = {"features": [self.body(x).relu()]}
        return self.head(self.seen["features"][0])


def test_a_model_that_was_used_and_keeps_activations_is_copied_without_their_graph():
    torch.manual_seed(1)
    model = Keeps()
    model(X[:2])

    def maker():
        model(X[:2])
        return model

    assert same(trained(brought(model)).model, trained(brought(maker)).model)
    assert model.seen["features"][0].grad_fn is not None  # the user's own is as it was


def test_what_cannot_be_copied_is_named():
    model = Keeps()
    model.body.rows = (row for row in X)
    with pytest.raises(ArgumentError, match=r"attribute 'body.rows', a generator"):
        trained(brought(model))


def test_a_model_that_replaces_a_parameter_while_it_computes_is_refused():
    class Replaces(nn.Linear):
        def forward(self, x):
            self.weight = nn.Parameter(self.weight.detach().clamp(-1, 1))
            return super().forward(x)

    with pytest.raises(ArgumentError, match=r"new parameter in the place of 'weight'.*self\.weight\.copy_"):
        trained(brought(lambda: Replaces(6, 3)))


# -- losses ------------------------------------------------------------------------------------------------------------
def gradient_penalty(module, batch):
    x = batch[0].clone().requires_grad_(True)
    out = module(x)
    (slope,) = torch.autograd.grad(out.sum(), x, create_graph=True)
    return F.cross_entropy(out, batch[1]) + 0.1 * slope.square().mean()


def by_its_rows(module, batch):
    """As physics-informed nets have it: the rows themselves require gradients."""
    out = module(batch[0])
    (slope,) = torch.autograd.grad(out.sum(), batch[0], create_graph=True)
    return F.cross_entropy(out, batch[1]) + 0.1 * slope.square().mean()


def net():
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3))


@pytest.mark.parametrize("loss", [gradient_penalty, by_its_rows])
def test_a_loss_that_differentiates_by_its_inputs_trains_and_is_scored(loss):
    rows = X.clone().requires_grad_(loss is by_its_rows), Y
    run = trained(brought(net, rows, loss))
    assert same(run.model, plainly(net(), loss, rows))
    assert run.score < run.points[0].score and not run.unscored


def test_features_that_carry_the_graph_of_another_model_are_plain_data():
    body = nn.Linear(6, 6)
    rows = body(X), Y
    run = trained(brought(net, rows))
    assert same(run.model, plainly(net(), rows=(rows[0].detach(), Y)))
    assert body.weight.grad is None


def test_trainable_numbers_outside_of_the_model_are_refused():
    scale = torch.ones((), requires_grad=True)
    with pytest.raises(ArgumentError, match="does not own"):
        trained(brought(net, loss=lambda module, batch: cross_entropy(module, batch) * scale))


# -- data --------------------------------------------------------------------------------------------------------------
def known_only(module, batch):
    known = ~batch[1].isnan()
    return F.mse_loss(module(batch[0])[known], batch[1][known])


def test_nan_for_a_label_that_nobody_knows_is_taken_if_the_loss_leaves_it_out():
    y = X @ torch.ones(6, 3)
    y[::3, 1] = math.nan
    run = trained(brought(net, (X, y), known_only))
    assert run.score < run.points[0].score
    assert same(run.model, plainly(net(), known_only, (X, y)))
    with pytest.raises(ArgumentError, match=r"first in row 0, and with them the loss is nan.*known = ~y.isnan"):
        trained(brought(net, (X, y), lambda module, batch: F.mse_loss(module(batch[0]), batch[1])))


def test_pixels_that_are_not_known_are_found_in_any_memory_format():
    x = torch.randn(20, 3, 4, 4).to(memory_format=torch.channels_last)
    x[7, 1, 2, 3] = math.nan
    picture = lambda: nn.Sequential(nn.Flatten(), nn.Linear(48, 3))  # noqa: E731
    with pytest.raises(ArgumentError, match="first in row 7"):
        trained(brought(picture, (x, Y[:20])))


def test_a_list_of_rows_is_what_a_data_loader_takes_it_for():
    expected = trained(brought(net)).model
    assert same(trained(brought(net, list(zip(X, Y)))).model, expected)
    assert same(trained(brought(net, [X, Y])).model, expected)  # the columns themselves
    named = [{"x": x, "y": y} for x, y in zip(X, Y)]
    loss = lambda module, batch: F.cross_entropy(module(batch["x"]), batch["y"])  # noqa: E731
    assert same(trained(brought(net, named, loss)).model, expected)


def test_a_dataset_that_is_a_list_gives_its_own_rows():
    class Doubled(list):
        def __getitem__(self, index):
            return 2 * super().__getitem__(index)

    batch = brought(net, Doubled(range(10))).train.batch(torch.tensor([1, 3]))
    assert torch.equal(batch, torch.tensor([2, 6]))


def test_a_collate_fn_pads_sentences_as_in_a_data_loader():
    sentences = [torch.arange(1, 2 + k % 5) for k in range(60)]

    def padded(rows):
        return nn.utils.rnn.pad_sequence(rows, batch_first=True)

    def next_word(module, batch):
        return F.cross_entropy(module(batch).flatten(0, 1), batch.flatten(), ignore_index=0)

    model = lambda: nn.Sequential(nn.Embedding(7, 8), nn.Linear(8, 7))  # noqa: E731
    for rows in (sentences, list(enumerate(sentences))):
        with pytest.raises(ArgumentError, match=r"Task\(collate_fn="):
            trained(brought(model, rows, next_word))
    run = trained(brought(model, sentences, next_word, collate_fn=padded))
    assert run.score < run.points[0].score
    loader = torch.utils.data.DataLoader(sentences, 10, collate_fn=padded)
    with pytest.raises(ArgumentError, match=r"its `.dataset` instead, and its `.collate_fn`"):
        brought(model, loader, next_word)


# -- scores ------------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize(("rows", "size"), [(501, 500), (501, 64), (7, 64), (64, 64), (1, 1), (130, 64), (100, 7)])
def test_the_test_rows_are_scored_in_equal_parts_of_about_a_batch(rows, size):
    found = parts(rows, size)
    lengths = [len(part) for part in found]
    assert sorted(torch.cat(found).tolist()) == list(range(rows))
    assert max(lengths) - min(lengths) <= 1 and max(lengths) <= 1.5 * size


def test_ready_made_tasks_are_scored_in_larger_parts():
    ready = lu.tasks.quadratic()
    assert rows_at_once(ready, 8) == 500 and rows_at_once(ready, 800) == 800 and rows_at_once(brought(net), 8) == 8


def test_a_score_does_not_depend_on_the_order_of_the_rows():
    task, model = brought(net), net()
    order = Y.argsort()  # one class after the other
    assert score(model, brought(net, (X[order], Y[order])), 32) == pytest.approx(score(model, task, 32), rel=1e-5)
    assert score(model, task, 32) == pytest.approx(cross_entropy(model, (X, Y)).item(), rel=1e-5)


def test_a_finished_run_is_kept_when_scoring_fails(tmp_path):
    calls = []

    def accuracy(module, batch):
        calls.append(len(batch[1]))
        if len(calls) > 30:
            raise MemoryError("no room")
        return lu.tasks.classification_accuracy(module, batch)

    file = tmp_path / "run.pt"
    run = trained(brought(net, accuracy=accuracy), save=file)
    assert same(run.model, plainly(net()))
    assert math.isnan(run.score) and not math.isnan(run.points[0].score)
    assert "the model is trained, and is in .model, but could not be scored: MemoryError: no room" in run.summary()
    assert max(calls) == BATCH
    more = lu.resume(file, samples=2 * STEPS * BATCH, task=brought(net, accuracy=lu.tasks.classification_accuracy))
    assert more.samples == 2 * STEPS * BATCH and not math.isnan(more.score)


def test_a_run_is_saved_before_it_is_scored(tmp_path):
    file, there = tmp_path / "run.pt", []

    def accuracy(module, batch):
        there.append(file.exists())
        return lu.tasks.classification_accuracy(module, batch)

    trained(brought(net, accuracy=accuracy), save=file)
    assert not there[0] and all(there[1:])  # the first is the check before the run


def test_weights_that_are_no_numbers_do_not_replace_those_that_were_saved(tmp_path):
    file, last = tmp_path / "run.pt", (STEPS - 1) * BATCH
    at_last = lambda samples: math.inf if samples == last else 1.0  # noqa: E731
    with pytest.raises(lu.Diverged, match="are not finite at the end"):
        trained(brought(net), save=file, save_every=last, schedule=at_last)
    assert checkpoint.read(file)["samples"] == last


def test_a_target_that_cannot_be_measured_ends_the_run():
    calls = []

    def accuracy(module, batch):
        calls.append(1)
        if len(calls) > 30:
            raise MemoryError("no room")
        return lu.tasks.classification_accuracy(module, batch) / 2

    run = lu.train(brought(net, accuracy=accuracy), lu.SGD(), target=0.99, batch_size=BATCH, progress=False)
    assert run.unscored == "MemoryError: no room"


def test_an_accuracy_that_would_compare_everything_with_everything_is_refused():
    one = lambda: nn.Linear(6, 1)  # noqa: E731
    loss = lambda module, batch: F.binary_cross_entropy_with_logits(module(batch[0]).squeeze(1), batch[1].gt(0).float())  # noqa: E731
    with pytest.raises(ArgumentError, match=r"the model returned \[10, 1\] for labels \[10\].*squeeze"):
        trained(brought(one, loss=loss, accuracy=lu.tasks.classification_accuracy))


def test_complex_weights_and_half_precision_have_a_drift():
    class Wave(nn.Module):
        def __init__(self):
            super().__init__()
            self.weight = nn.Parameter(torch.randn(6, 3, dtype=torch.complex64))

        def forward(self, x):
            return (x.to(torch.complex64) @ self.weight).abs()

    options = {"samples": 400, "batch_size": BATCH, "engine": "virtual", "progress": False}
    for model in (Wave, lambda: nn.Sequential(nn.Linear(6, 3)).half()):
        rows = (X, Y) if model is Wave else (X.half(), Y)
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            run = lu.train(brought(model, rows), lu.LayUp(2), **options)
        assert any(point.drift > 0 for point in run.points) and run.score < run.points[0].score


# -- several runs at once ----------------------------------------------------------------------------------------------
@pytest.mark.parametrize("engine", ["threads", "virtual"])
def test_runs_that_are_made_at_once_begin_with_the_weights_of_their_seed(engine):
    deep = brought(lambda: nn.Sequential(nn.Linear(6, 8), *(nn.Linear(8, 8) for _ in range(20)), nn.Linear(8, 3)))
    options = {"samples": 4 * BATCH, "engine": engine, "rule": lu.rules.SGD(0.0)}
    with ThreadPoolExecutor(4) as pool:
        together = list(pool.map(lambda seed: trained(deep, **options, seed=seed).model, [0, 1] * 4))
    alone = [trained(deep, **options, seed=seed).model for seed in (0, 1)]
    assert all(same(alone[k % 2], model) for k, model in enumerate(together))


# -- what a model assigns to itself while it computes ------------------------------------------------------------------
class Assigns(nn.Linear):
    """Keeps its rows short, and a mean of its inputs over time, in place or by assignment."""

    def __init__(self, in_place):
        super().__init__(6, 3)
        self.register_buffer("mean", torch.ones(6))
        self.in_place = in_place

    def forward(self, x):
        short = torch.renorm(self.weight.data, p=2, dim=0, maxnorm=0.5)
        if self.in_place:
            self.weight.data.copy_(short)
        else:
            self.weight.data = short
        out = super().forward(x * self.mean)  # the backward pass needs the mean as it was
        mean = 0.9 * self.mean + 0.1 * x.mean(0).abs()
        if self.in_place:
            self.mean = mean.clone()
        else:
            self.mean = mean
        return out


@pytest.mark.parametrize("engine", ["threads", "virtual"])
@pytest.mark.parametrize("method", [lu.SGD(), lu.LayUp(1), lu.Hogwild(1), lu.SyncSGD(1)])
def test_assigning_weights_and_buffers_does_what_plain_pytorch_does(method, engine):
    def model(in_place=False):
        torch.manual_seed(1)
        return Assigns(in_place)

    options = {"samples": STEPS * BATCH, "batch_size": BATCH, "rule": lu.rules.SGD(0.1), "progress": False}
    run = lu.train(brought(model), method, shuffle=False, engine=engine, **options)
    expected = plainly(model())
    assert same(run.model, expected) and same(expected, plainly(model(in_place=True)))
    assert run.points[-1].score_worker0 == run.score


def test_weights_that_a_model_writes_are_refused_where_each_batch_has_a_copy():
    with pytest.raises(ArgumentError, match=r"writes its weight 'weight'.*weights='live'"):
        lu.train(brought(lambda: Assigns(False)), lu.Hogwild(1, weights="stashed"), samples=40, batch_size=4)


def test_a_buffer_that_grows_is_said_to_be_each_workers_own():
    class Cache(nn.Linear):
        def __init__(self):
            super().__init__(6, 3)
            self.register_buffer("mask", torch.ones(1))

        def forward(self, x):
            self.mask = torch.ones(len(x), 1)
            return super().forward(x) * self.mask

    with pytest.warns(UserWarning, match="buffer 'mask' changes its form"):
        run = trained(brought(Cache))
    assert run.score < run.points[0].score


# -- what is typed first -----------------------------------------------------------------------------------------------
def test_epochs_and_lr_say_what_samples_and_rule_do():
    run = lu.train(brought(net), lu.SGD(), epochs=2, lr=0.1, batch_size=BATCH, shuffle=False, progress=False)
    assert run.samples == 2 * len(X) and run.settings["lr"] == 0.1
    expected = trained(brought(net), samples=2 * len(X))
    assert same(run.model, expected.model)
    adam = lu.train(
        brought(net), lu.SGD(), epochs=0.5, lr=0.01, rule=lu.rules.AdamW(), progress=False, batch_size=BATCH
    )
    assert adam.samples == len(X) // 2 and "AdamW(lr=0.01" in adam.settings["rule"]


@pytest.mark.parametrize(
    ("wrong", "told"),
    [
        ({"optimizer": torch.optim.AdamW}, r"no argument 'optimizer': give rule=lu.rules.AdamW"),
        ({"rule": torch.optim.AdamW}, r"rule=AdamW is an optimiser of torch.*minilayup.rules.AdamW"),
        ({"rule": torch.optim.SGD(nn.Linear(1, 1).parameters(), 0.1)}, r"rule=SGD is .*minilayup.rules.SGD"),
        ({"workers": 2}, r"lu.LayUp\(workers=2\)"),
        ({"device": "cuda"}, r"devices="),
        ({"batchsize": 2}, r"argument='batchsize' is not known. Did you mean 'batch_size'"),
        ({"epochs": 1, "samples": 10}, r"give one of them"),
        ({"epochs": 0}, r"epochs=0"),
    ],
)
def test_other_words_for_an_argument_are_answered(wrong, told):
    with pytest.raises(ArgumentError, match=told):
        lu.train(brought(net), lu.SGD(), **{"epochs": 1, **wrong} if "epochs" not in wrong else wrong)


class Output:
    """What the models of transformers return."""

    def __init__(self, logits):
        self.logits, self.loss = logits, logits.square().mean()


class Named(nn.Linear):
    def forward(self, x):
        return Output(super().forward(x))


def test_outputs_with_logits_or_a_loss_of_their_own():
    task = brought(lambda: Named(6, 3), loss=lu.tasks.classification_loss, accuracy=lu.tasks.classification_accuracy)
    assert trained(task).score > 0.5
    with pytest.raises(ArgumentError, match=r"not Output: return its .loss, as in module\(\*\*batch\).loss"):
        trained(brought(lambda: Named(6, 3), loss=lambda module, batch: module(batch[0])))


def test_where_there_is_no_terminal_a_line_now_and_then_says_how_far_a_run_is(monkeypatch, capsys):
    now = [0.0]
    monkeypatch.setattr(progress, "time", SimpleNamespace(perf_counter=lambda: now[0]))
    shown = progress.bar(1000, "samples", "LayUp")
    for seconds in range(0, 601, 10):
        now[0] = float(seconds)
        shown.update(10)
    with shown.external_write_mode():
        shown.close()
    lines = capsys.readouterr().err.splitlines()
    assert lines[0] == "LayUp: 40 of 1,000 samples after 30 s, about 720 s left"
    assert 10 < len(lines) < 20
    assert progress.bar(1000, "samples", "LayUp", show=False).disable
