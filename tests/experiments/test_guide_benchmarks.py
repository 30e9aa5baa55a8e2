"""The benchmarks that run the scripts of ``docs/from-ddp.md``, on small problems."""

import subprocess
import sys
from copy import deepcopy
from types import SimpleNamespace

import cifar10
import cifar10_study as study
import from_ddp_adam as adam
import from_ddp_cifar10
import from_ddp_time as timing
import guide_runs
import pytest
import torch
from guide_runs import Setting

import minilayup as lu
from tests.experiments.test_cifar10_recipe import make_shallow

DDP = Setting("GPT", "DDP", ranks=2, lr=0.008, weight_decay=0.1, steps=10)


def measure(folder, *settings):
    """Measure in a new interpreter, because the benchmark forks its ranks, which the threads of a test could block."""
    code = f"""
import pathlib, torch, guide_runs
from guide_runs import Setting
torch.set_num_threads(1)
guide_runs.RESULTS = pathlib.Path({str(folder / "runs.json")!r})
for setting in {settings!r}:
    guide_runs.measure(setting)
"""
    command = [sys.executable, "-c", code]
    return subprocess.run(command, cwd=guide_runs.ROOT / "bench", stdout=subprocess.PIPE, text=True, check=True).stdout


def train_in_plain_pytorch(setting, replicas):
    """Return the test loss of replicas that divide each global batch, and are averaged after their AdamW's step."""
    workload = guide_runs.load_workload(setting.workload)
    dataset, _ = guide_runs.select_data(workload, setting.steps)
    torch.manual_seed(setting.seed)
    first = workload.make_model()
    models = [deepcopy(first) for _ in range(replicas)]
    options = {"lr": setting.lr, "betas": (0.9, 0.95), "weight_decay": setting.weight_decay}
    optimizers = [torch.optim.AdamW(model.parameters(), **options) for model in models]
    schedulers = [guide_runs.make_scheduler(optimizer, setting.steps) for optimizer in optimizers]
    for indices in torch.randperm(len(dataset), generator=torch.Generator().manual_seed(setting.seed)).split(64):
        for rank, (model, optimizer, scheduler) in enumerate(zip(models, optimizers, schedulers)):
            inputs, targets = dataset[indices[rank::replicas]]
            guide_runs.cross_entropy(model(inputs), targets).backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
        for copies in zip(*(model.state_dict().values() for model in models)):
            mean = torch.stack(copies).mean(dim=0)
            for copy in copies:
                copy.copy_(mean)
    with torch.no_grad():
        return guide_runs.cross_entropy(models[0](workload.test[0]), workload.test[1]).item()


@pytest.mark.exhaustive
def test_runs_match_plain_pytorch_and_are_stored_once(tmp_path, monkeypatch):
    ddp = DDP._replace(seed=1)
    same = [ddp, ddp._replace(ranks=4, slowdown=2), ddp._replace(ranks=1, method="port")]
    exact = ddp._replace(method="exact", ranks=4)
    assert len(measure(tmp_path, *same, exact, ddp).splitlines()) == 4

    monkeypatch.setattr(guide_runs, "RESULTS", tmp_path / "runs.json")
    runs, expected = guide_runs.read(), train_in_plain_pytorch(ddp, replicas=1)
    assert [runs[setting]["loss"] for setting in same] == pytest.approx(3 * [expected], abs=2e-4)
    assert runs[exact]["loss"] == pytest.approx(train_in_plain_pytorch(ddp, replicas=4), abs=2e-4)
    assert runs[exact]["loss"] != pytest.approx(expected, abs=1e-3)  # Each rank's AdamW has its own moments.


@pytest.mark.parametrize("turn", [timing.TURN, *timing.OTHER_TURNS])
def test_ranks_take_turns_and_the_seeds_start_at_different_times(turn):
    def list_slow(rank, seed, ranks=2):
        setting = DDP._replace(ranks=ranks, turn=turn, seed=seed)
        return [guide_runs.is_straggler(setting, rank, (tenth + 0.5) * turn / 10) for tenth in range(40)]

    assert list_slow(0, seed=0) == 2 * (10 * [True] + 10 * [False])
    for seed in timing.TIMING_SEEDS:
        assert list_slow(1, seed) == [not is_slow for is_slow in list_slow(0, seed)]
        assert list_slow(0, seed, ranks=1) == list_slow(0, seed)
    at_each_time = zip(*(list_slow(0, seed) for seed in timing.TIMING_SEEDS))
    assert {sum(seeds) for seeds in at_each_time} == {2, 3}


def count_passes(setting, folder):
    """Train on a clock that advances by one second per forward pass, and return this rank's passes."""
    workload, passes = guide_runs.load_workload(setting.workload), []

    def predict(model, inputs):
        passes.append(model.training)
        return workload.predict(model, inputs)

    guide_runs.load_workload = lambda _: workload._replace(predict=predict)
    guide_runs.time = SimpleNamespace(time=lambda: sum(passes), perf_counter=lambda: 0)
    guide_runs.train(setting, folder, launched=0)
    return sum(passes)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ranks", "turn", "expected"),
    [(2, 0, [10, 40]), (2, 8, [16, 16]), (1, 8, [16])],  # A turn of 8 passes has 2 slow batches or 8 fast ones.
)
def test_rank_computes_the_extra_passes_only_during_its_turns(tmp_path, ranks, turn, expected):
    assert lu.launch(count_passes, ranks, DDP._replace(ranks=ranks, slowdown=4, turn=turn), tmp_path) == expected


def test_rivals_meet_the_same_moving_straggler_and_only_a_permanent_one_is_dropped():
    for ddp, port, *control in timing.list_rivals(guide_runs.read().__getitem__):
        assert (port.slowdown, port.turn) == (ddp.slowdown, ddp.turn)
        expected = {(1, 0): [], (4, 0): [ddp._replace(ranks=1, slowdown=1)]}
        assert control == expected.get((ddp.slowdown, ddp.turn), [ddp._replace(ranks=1)])


@pytest.mark.exhaustive
@pytest.mark.slow
def test_simulated_run_loses_accuracy_with_the_rule_as_the_stored_one_does():
    ddp = adam.MLP.scale(lr=8)
    kept, raised = (adam.port(ddp, 16, has_rule, "virtual LayUp") for has_rule in (False, True))
    accuracy = guide_runs.simulate(kept)["accuracy"]
    assert accuracy == pytest.approx(guide_runs.read()[kept]["accuracy"], abs=0.015)  # Processors round differently.
    assert guide_runs.simulate(raised)["accuracy"] < accuracy - 0.015


@pytest.mark.parametrize("straggler", [{"slowdown": 4}, {"turn": 1}])
def test_simulated_run_rejects_a_straggler(straggler):
    with pytest.raises(ValueError, match="has a straggler"):
        guide_runs.simulate(adam.MLP._replace(**straggler))


def test_benchmark_notices_if_the_guide_changes():
    with pytest.raises(ValueError, match="no longer contains 'batch_size=33'"):
        guide_runs.read_script(True, {"batch_size=33": "batch_size=64"})


@pytest.mark.parametrize(("steps", "samples", "epochs"), [(10, 2560, 1), (40, 10_000, 1), (440, 10_000, 11)])
def test_data_give_the_requested_steps(steps, samples, epochs):
    dataset, count = guide_runs.select_data(guide_runs.load_workload("CNN"), steps)
    assert (len(dataset), count) == (samples, epochs)


def test_port_gets_its_own_rate_and_the_fewest_steps_that_reach_the_loss_of_ddp():
    seeds = set()

    def get(setting):
        seeds.add(setting.seed)
        best_rate, handicap = (0.008, 0) if setting.method == "DDP" else (0.0113, 50)
        return {"loss": 1000 * abs(setting.lr - best_rate) + handicap - setting.steps}

    ddp, port = timing.tune_pair(get, "GPT", slowdown=4)
    assert (ddp.lr, ddp.steps, ddp.slowdown) == (0.008, 400, 4)
    assert (port.lr, port.steps, port.slowdown) == (0.0113, 460, 4)
    assert seeds.isdisjoint(timing.TIMING_SEEDS)


def test_port_that_never_reaches_the_loss_has_no_time():
    with pytest.raises(RuntimeError, match="does not reach DDP's loss"):
        timing.tune_pair(lambda setting: {"loss": float(setting.method == "port")}, "CNN", slowdown=1)


def test_rule_keeps_the_product_of_rate_and_weight_decay():
    assert adam.port(DDP, 4) == DDP._replace(method="port", ranks=4, lr=0.016, weight_decay=0.05)
    assert adam.port(DDP, 4, has_rule=False) == DDP._replace(method="port", ranks=4)


@pytest.mark.slow
def test_converged_run_resumes_from_its_checkpoint_and_is_stored_once(tmp_path, monkeypatch):
    monkeypatch.setattr(study, "RESULTS", tmp_path / "results.json")
    monkeypatch.setattr(study, "CHECKPOINTS", tmp_path)
    monkeypatch.setattr(study, "SEEDS", (0,))
    monkeypatch.setattr(study, "STRAGGLER", {})
    for name, value in {"EPOCHS": 2, "BATCH_SIZE": 10, "resnet20": make_shallow}.items():
        monkeypatch.setattr(cifar10, name, value)
    data = torch.randn(120, 3, 8, 8, generator=torch.Generator().manual_seed(0)), torch.arange(120) % 10

    from_ddp_cifar10.run_own_loop(data, data)
    stored = study.read()
    [run] = stored["own_loop"].values()
    assert run["steps_of_ddp"] == 8
    assert sum(run["steps"]) == 3 * 8

    study.RESULTS.unlink()
    from_ddp_cifar10.run_own_loop(data, data)
    assert study.read() == stored  # More training would have raised the step counts.

    monkeypatch.delattr(lu, "launch")
    from_ddp_cifar10.run_own_loop(data, data)
    assert study.read() == stored


def test_runs_of_the_gpt_on_two_texts_are_never_stored_together(tmp_path, monkeypatch):
    monkeypatch.setattr(guide_runs, "RESULTS", tmp_path / "runs.json")
    monkeypatch.setattr(guide_runs, "launch", lambda setting: {"loss": 1.0})
    text = torch.arange(8)
    monkeypatch.setattr(guide_runs, "load_workload", lambda name: SimpleNamespace(train=[text]))
    setting = Setting("GPT", "DDP", ranks=2, lr=0.1, weight_decay=0.0, steps=1)
    guide_runs.measure(setting)
    guide_runs.measure(setting._replace(seed=1))

    text += 1
    with pytest.raises(SystemExit, match="another Python"):
        guide_runs.measure(setting._replace(seed=2))
    assert len(guide_runs.read()) == 2
