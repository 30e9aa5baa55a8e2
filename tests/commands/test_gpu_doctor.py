"""`minilayup doctor --gpu` survives its checks, and the checks fail when a fault is injected. No GPU is needed."""

import json
import signal
import sys
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import doctor_faults as faults
import pytest
import torch
from common import warns_if
from forked import Forked
from torch.utils._pytree import tree_map_only
from typer.testing import CliRunner

import minilayup as lu
from minilayup.cli import app
from minilayup.commands.gpu_doctor import agreement, communication, isolation, system
from minilayup.commands.gpu_doctor.checks import METHODS, Check, list_checks
from minilayup.commands.gpu_doctor.outcome import Outcome, WrongResult, check_complete
from minilayup.commands.gpu_doctor.report import Report
from minilayup.methods import BY_NAME
from minilayup.weights import gradients

CHECKS = {check.name: check.function for check in list_checks()}
linux_only = pytest.mark.skipif(sys.platform != "linux", reason="stacks are dumped only on Linux")


@pytest.fixture
def forkserver(monkeypatch):
    monkeypatch.setattr(isolation, "START_METHOD", "forkserver")


@pytest.fixture
def out(tmp_path):
    return tmp_path / "report.json"


@pytest.fixture
def inject(monkeypatch):
    """A function that wraps `train` for the run under test, but not for its reference. Both use the virtual clock."""

    def install(faulty_train):
        def train(task, method, **options):
            function = faulty_train if "devices" in options else lu.train
            return function(task, method, **{**options, "engine": "virtual"})

        monkeypatch.setattr(agreement, "train", train)

    return install


def run_doctor(out, *arguments):
    return CliRunner().invoke(app, ["doctor", "--gpu", "--out", str(out), *arguments])


def read_checks(out):
    return json.loads(out.read_text())["checks"]


@pytest.mark.slow
def test_failures_do_not_affect_later_checks(forkserver, out):
    functions = [faults.miscompute, faults.crash, faults.poison, faults.succeed]
    with faults.replace_checks([*(Check(f.__name__, f) for f in functions), Check("two", faults.succeed, gpus=2)]):
        result = run_doctor(out)
    checks = read_checks(out)
    assert result.exit_code == 1
    assert "Failed: miscompute, crash, poison\n" in result.output
    assert "Segmentation fault" in checks["crash"]["message"]
    assert "in crash" in "".join(checks["crash"]["log"])
    assert "in ~/model.py" in checks["poison"]["log"]
    assert checks["succeed"]["values"]["interface"] == ("lo" if sys.platform == "linux" else "lo0")
    assert checks["succeed"]["log"] == []
    assert (checks["two"]["status"], checks["two"]["message"]) == ("skipped", "needs two GPUs")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("find_devices", "code", "status", "text"),
    [
        (faults.find_one_gpu, 0, "passed", "4 passed on cuda:0"),
        (faults.find_no_gpu, 2, "skipped", "found no GPU"),
        (faults.crash, 1, "skipped", "No GPU was tested"),
    ],
)
def test_exit_code_reflects_the_devices(forkserver, out, find_devices, code, status, text):
    with faults.replace_checks([Check("this", faults.succeed), Check("other", faults.crash)], find_devices):
        result = run_doctor(out, "--only", "this")
    assert result.exit_code == code
    assert text in result.output
    assert read_checks(out)["this"]["status"] == status


@linux_only
@pytest.mark.slow
def test_hang_logs_the_stacks_of_all_processes(forkserver, tmp_path, monkeypatch):
    with closing(isolation.CheckProcess(tmp_path, timeout=120)) as process:
        process.run(faults.start_worker)
        with monkeypatch.context() as patch:
            patch.setattr(process, "_timeout", 0.1)
            outcome = process.run(faults.hang)
        assert outcome.status == "failed"
        assert "in _serve" in "".join(outcome.log)
        assert "in stuck_worker" in "".join(outcome.log)
        assert process.run(faults.succeed).status == "passed"


@linux_only
@pytest.mark.slow
@pytest.mark.parametrize(("name", "code"), [("SIGINT", 130), ("SIGKILL", -9)])
def test_report_survives_a_signal(out, name, code):
    command = Forked("doctor_faults", (str(out), signal.Signals[name]), {})
    output = command.communicate(timeout=120)
    command.wait()
    checks = read_checks(out)
    assert command.returncode == code, output
    assert [checks[name]["status"] for name in ("first", "stuck", "last")] == ["passed", "unfinished", "skipped"]


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ("--gpu --out missing/report.json", "cannot be written"),
        ("--gpu --out .", "cannot be written"),
        ("--gpu --only ncll", "nccl"),
        ("--gpu --timeout 0", "timeout"),
        ("--out report.json", "Add --gpu"),
    ],
)
def test_bad_arguments_are_rejected_before_any_check(monkeypatch, tmp_path, arguments, text):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delattr(isolation.CheckProcess, "run")
    result = CliRunner().invoke(app, ["doctor", *arguments.split()])
    assert result.exit_code == 2
    assert text in result.output
    assert list(tmp_path.iterdir()) == []


def test_report_has_no_personal_data(monkeypatch, out):
    variables = {
        "HOME": "/home/a.l",
        "LOGNAME": "ada",
        "HF_TOKEN": "hf_example",
        "CUDA_VISIBLE_DEVICES": "GPU-0123abcd",
    }
    for name, value in {**variables, "PROJECT": "unlisted"}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr("socket.gethostname", lambda: "node7.example.org")
    text = "node7:12 node7.example.org /home/a.l/x.py /scratch/cache_ada/y hf_example adamw"
    Report({"check": Outcome("failed", text, log=[text, lu.__file__])}).write(out)
    assert read_checks(out)["check"]["log"][0] == "<host>:12 <host> ~/x.py /scratch/cache_<user>/y <secret> adamw"
    for private in ("node7", "hf_example", "0123abcd", "unlisted", str(Path(lu.__file__).parent)):
        assert private not in out.read_text()


def test_speed_is_relative_to_the_loop_and_ddp():
    def measured(throughput, *megabytes):
        peaks = {f"cuda:{index}": size * 1e6 for index, size in enumerate(megabytes)}
        return Outcome("measured", "", {"samples_per_second": throughput, "peak_bytes": peaks})

    outcomes = {"speed-x": measured(300, 10, 30), "speed-plain-loop": measured(100, 20)}
    report = Report({**outcomes, "speed-ddp-processes": measured(200, 60, 50)})
    assert report.tabulate_speed().rows[0] == ["x", "2", "300", "3.00", "1.50", "30", "1.50", "0.50"]
    assert Report(outcomes).tabulate_speed().rows[0] == ["x", "2", "300", "3.00", "-", "30", "1.50", "-"]


def test_cuda_devices_are_described(monkeypatch):
    card = SimpleNamespace(name="Tesla T4", major=7, minor=5, total_memory=2**34)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda device: card)
    monkeypatch.setattr(torch.cuda, "can_device_access_peer", lambda device, peer: True)
    values = json.loads(json.dumps(system.describe_system(["cuda:0", "cuda:1"]).values))
    expected = {"name": "Tesla T4", "capability": "7.5", "memory_bytes": 2**34, "peer_access": ["cuda:0"]}
    assert values["cuda:1"] == expected


@pytest.mark.parametrize(("code", "status"), [(0, "measured"), (9, "skipped")])
def test_driver_output_is_reported(monkeypatch, tmp_path, code, status):
    program = tmp_path / "nvidia-smi"
    program.write_text(f"#!/bin/sh\necho driver_version\necho 580.82\nexit {code}\n")
    program.chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path))
    outcome = system.query_driver()
    assert outcome.status == status
    assert "580.82" in outcome.message


def test_every_method_is_checked():
    assert {name: type(method) for name, (method, _) in METHODS.items()} | {"ddp": lu.DDP} == BY_NAME


@pytest.mark.filterwarnings("ignore:Values might reach the loss")  # The hooks below make threads take turns.
@pytest.mark.parametrize("name", ["cnn", "adamw", "lstm-sgd"])
def test_tf32_rounding_is_well_within_the_tolerance(inject, name):
    def truncate(tensor):  # To TF32's 10 bits of mantissa.
        return (tensor.detach().contiguous().view(torch.int32) & -(2**13)).view(torch.float32)

    def degrade(tensor):
        output = tensor + (truncate(tensor) - tensor.detach())
        if output.requires_grad:
            output.register_hook(truncate)
        return output

    def train(task, method, **options):
        model = task.model()
        for module in model.children():
            module.register_forward_hook(lambda module, inputs, output: tree_map_only(torch.Tensor, degrade, output))
        return lu.train(replace(task, model=model), method, **options)

    inject(train)
    assert 0 < CHECKS[name](["cpu"]).values["error"] < agreement.ROUNDING / 3


@pytest.mark.ci_cases("layup-*", "sync-sgd-1", "pd-asgd-0", "lapsgd-1", "pipeline-0")
@pytest.mark.slow
@pytest.mark.parametrize("straggler", [0, 1])
@pytest.mark.parametrize("name", METHODS)
def test_timing_alone_fails_no_method(inject, name, straggler):
    inject(lambda task, method, **options: lu.train(task, method, slow={straggler % method.threads: 20}, **options))
    assert CHECKS[f"method-{name}-1gpu"](["cpu"]).status == "passed"


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("name", "period"),
    [
        ("cnn", 16),
        ("method-pipeline-1gpu", 16),
        ("method-pd-asgd-1gpu", 6),
        ("lstm-hogwild", 6),
        ("method-gosgd-1gpu", 1),
    ],
)
def test_lost_updates_are_detected(inject, name, period):
    def schedule(samples):
        return float(samples // agreement.BATCH_SIZE % period != period // 2)

    inject(lambda task, method, **options: lu.train(task, method, schedule=schedule, **options))
    with warns_if(period == 1, "The schedule keeps"), pytest.raises(WrongResult, match="differs from the CPU"):
        CHECKS[name](["cpu"])


def test_nan_is_detected(inject):
    def train(task, method, **options):
        result = lu.train(task, method, **options)
        result.model[1].running_var[0] = torch.nan
        return result

    inject(train)
    with pytest.raises(WrongResult, match="running_var differs from the CPU by nan"):
        CHECKS["cnn"](["cpu"])


def test_missing_gossip_is_detected(inject):
    inject(lambda task, method, **options: lu.train(task, replace(method, probability=0.0), **options))
    with pytest.raises(WrongResult, match="drift"):
        CHECKS["method-layup-1gpu"](["cpu"])


def test_missing_loss_scale_is_detected(monkeypatch):
    assert agreement.check_overflow(["cpu"]).status == "passed"
    monkeypatch.setattr(gradients, "INITIAL_SCALE", 1.0)
    with pytest.raises(WrongResult, match="0 of 16"):
        agreement.check_overflow(["cpu"])


def test_lost_worker_is_a_failure():
    with pytest.raises(RuntimeError, match="signal 11"):
        check_complete(SimpleNamespace(lost_workers={1: "was killed by signal 11"}))


def test_corrupt_copy_is_detected(monkeypatch):
    assert communication.check_copies(["cpu", "cpu"]).status == "passed"
    monkeypatch.setattr(torch.Tensor, "to", lambda tensor, device: torch.zeros_like(tensor))
    with pytest.raises(WrongResult, match="a copy from"):
        communication.check_copies(["cpu", "cpu"])


@pytest.mark.slow
@pytest.mark.parametrize(("fault", "text"), [(faults.increment_copies, "wrote to it"), (faults.read_zeros, "reads it")])
def test_unshared_tensor_is_detected(forkserver, monkeypatch, fault, text):
    monkeypatch.setattr(communication, "_increment_rows", fault)
    with pytest.raises((WrongResult, RuntimeError), match=f"^.*{text}"):
        communication.check_shared_tensors(["cpu"], start="forkserver")


@pytest.mark.slow
def test_gloo_does_not_pass_for_nccl_and_a_wrong_sum_fails(forkserver, monkeypatch):
    assert communication.check_nccl(["cpu", "cpu"], start="forkserver").status == "skipped"
    monkeypatch.setattr(communication, "_run_collectives", faults.skip_all_reduce)
    with pytest.raises(RuntimeError, match="wrong in the all-reduce"):
        communication.check_nccl(["cpu", "cpu"], start="forkserver")
