"""Complete runs of the torchrun engine: exact counts, the same result on all ranks, and checkpoints."""

import subprocess
import sys
import warnings

import fault_task
import pytest
import torch
from ranks import TIMEOUT, check_agreement, free_port, outcome

import minilayup as lu
from minilayup.gossip import EXCHANGES
from minilayup.runtime.scheduling.budget import RankBudget


@pytest.mark.parametrize(("name", "value"), [("silence", 0), ("patience", -1), ("start", "soon")])
def test_invalid_timeouts_are_rejected(name, value):
    with pytest.raises(lu.ArgumentError, match=name):
        lu.Torchrun(**{name: value})


def test_ranks_take_disjoint_batches_from_a_common_budget():
    clock = lu.RealClock()
    first, second = (RankBudget(64, seconds=None, target=None, batch_size=8, rank=rank, ranks=2) for rank in range(2))
    assert [budget.index(budget.take(clock)) for budget in (first, second, second, second)] == [0, 1, 3, 5]

    first.add_remote_batches(3)
    assert [first.take(clock) for _ in range(5)] == [4, 5, 6, 7, None]
    assert first.taken == 8


@pytest.mark.ci_cases("average", "push-sum")
@pytest.mark.slow
@pytest.mark.parametrize(
    "exchange", [name if name == "average" else pytest.param(name, marks=pytest.mark.slow) for name in EXCHANGES]
)
def test_every_gradient_is_counted_once_and_all_ranks_agree(exchange):
    result = check_agreement(outcome(3, exchange, samples=8000))
    assert 8000 <= result["samples"] < 12_000
    assert result["samples"] == 8 * result["updates"]
    assert result["traced_updates"] == result["updates"]
    assert result["merges"] > 0
    assert result["lost"] == {}
    assert len(result["scores"]) > 3
    assert result["drift"] < 1.0
    for layer_masses in zip(*result["masses"]):
        assert sum(layer_masses) == pytest.approx(1.0)
        assert min(layer_masses) > 0


@pytest.mark.slow
def test_final_model_is_the_mean_of_all_ranks():
    reports = outcome(2, "increment", samples=800)
    result = check_agreement(reports)
    assert result["masses"] == [[0.5] * 3] * 2
    mean = torch.tensor([report["local_head"] for report in reports]).mean(0)
    torch.testing.assert_close(torch.tensor(result["head"]), mean, rtol=0, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["sync-sgd", pytest.param("ddp", marks=pytest.mark.slow)])
def test_synchronous_methods_match_a_single_process(method):
    options = {"samples": 2400, "shuffle": False}
    result = check_agreement(outcome(3, method, **options))
    torch.manual_seed(0)
    expected = lu.train(fault_task.task(), lu.SyncSGD(3), batch_size=8, engine="virtual", progress=False, **options)

    assert result["samples"] == expected.samples == 2400
    assert result["updates"] == expected.updates == 100
    assert len(result["scores"]) == len(expected.points)
    weights = torch.cat([parameter.detach().flatten() for parameter in expected.model.parameters()])
    torch.testing.assert_close(torch.tensor(result["head"]), weights[:200], rtol=0, atol=1e-5)


def test_single_rank_trains():
    (result,) = outcome(1, "average", samples=800)
    assert result["samples"] == 800


@pytest.mark.slow
def test_reaching_the_target_stops_all_ranks():
    result = check_agreement(outcome(2, "average", target=0.25, seconds=60, evaluate_every=800))
    assert max(result["scores"]) >= 0.25
    assert result["seconds"] < 60


@pytest.mark.slow
def test_run_resumes_from_a_checkpoint(tmp_path):
    path = tmp_path / "first.pt"
    first = check_agreement(outcome(2, "push-sum", samples=4000, save=path, save_every=1600))
    resumed = check_agreement(outcome(2, "push-sum", samples=8000, resume=path, save=tmp_path / "resumed.pt"))

    assert 4000 <= first["samples"] < 8000 <= resumed["samples"]
    assert resumed["samples"] == 8 * resumed["updates"]
    assert resumed["scores"][: len(first["scores"]) - 1] == first["scores"][:-1]
    assert resumed["seconds"] > first["seconds"]
    assert sum(map(sum, resumed["masses"])) == pytest.approx(len(resumed["masses"][0]))


@pytest.mark.exhaustive
@pytest.mark.slow
def test_cli_under_torchrun_reports_the_result_once(tmp_path):
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=3", f"--master-port={free_port()}"]
    train = "-m minilayup train layup --engine torchrun --model mlp --samples 1000".split()
    process = subprocess.run([*torchrun, *train, "--out", tmp_path], capture_output=True, text=True, timeout=TIMEOUT)
    assert process.returncode == 0, process.stderr
    assert process.stdout.count("LayUp(workers=3)") == 1
    assert (tmp_path / "result.json").exists()


def count_gossip(exchange):
    data = torch.ones(8, 4), torch.zeros(8, dtype=torch.long)
    task = lu.Task(torch.nn.Linear(4, 4, bias=False), data, data, fault_task.loss)  # One layer of 64 bytes.
    options = {"samples": 400, "batch_size": 2, "engine": "torchrun", "progress": False}
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Gossip skipped")
        result = lu.train(task, lu.LayUp(2, exchange=exchange, probability=1.0), **options)
    return result.bytes_put, result.updates - result.skipped


@pytest.mark.sampled
@pytest.mark.parametrize(("exchange", "messages"), [("average", 2), ("push-sum", 1)])
def test_gossip_bytes_include_all_ranks(exchange, messages):
    for bytes_put, sends in lu.launch(count_gossip, 2, exchange):
        assert bytes_put == 64 * messages * sends > 0
