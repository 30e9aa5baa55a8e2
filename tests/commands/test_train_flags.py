"""Every flag of ``minilayup train`` does what the same argument of `lu.train` does."""

import json
from inspect import signature
from pathlib import Path
from unittest import mock

import pytest
from recipes import assert_same

import minilayup as lu
from minilayup.commands import train as command
from tests.commands.test_cli import invoke

COMMON = "--engine virtual --samples 192 --batch-size 8 --out out"
# Each case has a method with flags, and the arguments of `lu.tasks.make` and of `lu.train`. No flag has its default.
CASES = [
    (
        "layup --workers 3 --exchange push-sum --probability 1 --model small-mlp --skew 0.5 --seed 7 "
        "--lr 0.02 --momentum 0.6 --fused --max-layer-grad-norm 0.3 --target 0.99 --device cpu,cpu",
        dict(name="fashion-mnist", model="small-mlp", skew=0.5),
        dict(
            method=lu.LayUp(3, exchange="push-sum", probability=1.0),
            seed=7,
            rule=lu.rules.SGD(0.02, momentum=0.6, fused=True),
            max_layer_grad_norm=0.3,
            target=0.99,
            devices=["cpu", "cpu"],
        ),
    ),
    (
        "sync-sgd --task quadratic --seconds 20 --max-grad-norm 0.1 --autocast float16 "
        "--save run.pt --save-every 64 --resume",
        dict(name="quadratic"),
        dict(
            method=lu.SyncSGD(2),
            seconds=20,
            max_grad_norm=0.1,
            autocast="float16",
            save=Path("run.pt"),
            save_every=64,
            resume=True,
        ),
    ),
    (
        "gosgd --probability 0.75 --model small-mlp --download",
        dict(name="fashion-mnist", model="small-mlp", download=True),
        dict(method=lu.GoSGD(2, probability=0.75)),
    ),
    (
        "layup --task quadratic --save run.pt --save-every epoch",
        dict(name="quadratic"),
        dict(method=lu.LayUp(2, probability=0.5), save=Path("run.pt"), save_every="epoch"),
    ),
]


def test_cases_cover_every_flag():
    words = " ".join([COMMON, *(flags for flags, _, _ in CASES)]).split()
    used = {word[2:].replace("-", "_") for word in words if word.startswith("--")}
    used.add("cuda_graphs")  # It needs a GPU, so tests/gpu covers it.
    assert used | {"method"} == set(signature(command.train).parameters)


@pytest.mark.sampled
@pytest.mark.filterwarnings("ignore:Nothing is downloaded")
@pytest.mark.parametrize(("flags", "task_options", "options"), CASES, ids=[case[0].split()[0] for case in CASES])
def test_flags_match_the_same_call_of_train(flags, task_options, options, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    options = {"engine": "virtual", "samples": 192, "batch_size": 8, **options}
    expected = lu.train(lu.tasks.make(**task_options), **options)
    Path("run.pt").unlink(missing_ok=True)

    with (
        mock.patch.object(lu.tasks, "make", wraps=lu.tasks.make) as make,
        mock.patch.object(command, "run_training", wraps=lu.train) as train,
        mock.patch.object(command, "report_result", wraps=command.report_result) as report,
    ):
        assert invoke("train", *f"{flags} {COMMON}".split()).exit_code == 0

    assert_same(report.call_args.args[0].model, expected.model)
    assert json.loads(Path("out/result.json").read_text(encoding="utf-8"))["samples"] == expected.samples
    # Some flags, such as --save-every, do not change the weights.
    for function, call, wanted in [(lu.tasks.make, make.call_args, task_options), (lu.train, train.call_args, options)]:
        received = signature(function).bind(*call.args, **call.kwargs).arguments
        assert {name: received.get(name) for name in wanted} == wanted
