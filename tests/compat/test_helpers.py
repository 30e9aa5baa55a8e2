"""Names and arguments outside the API index that releases since 0.5 had, and that the package itself does not use."""

import socket
from importlib import import_module
from unittest import mock

import pytest
import torch
from recipes import make_task

import minilayup as lu
from minilayup.commands import race
from minilayup.commands.gpu_doctor import isolation
from minilayup.course.grading import report, summary
from minilayup.course.grading.sandbox import create_sandbox
from minilayup.course.lessons import lesson_11
from minilayup.runtime.engines.devices import check_devices
from minilayup.runtime.loops.guards import Guards
from minilayup.runtime.validation import check_types
from tests.experiments.helpers import race_with_times


def test_constants_keep_their_values():
    assert import_module("minilayup.streams") is import_module("minilayup.runtime.gpu.streams")
    assert import_module("minilayup.figures.verdict").VERDICTS == ("holds", "does not hold", "cannot be told")
    assert import_module("minilayup.figures.scheduler").STEPS == ("read", "compute", "write")
    assert socket.if_nametoindex(isolation.LOOPBACK) == 1
    assert (lesson_11.WORKERS, lesson_11.BATCHES["gpt"], lesson_11.SIZES["gpt"]) == (4, 200, 8)
    assert lesson_11.METHODS["local5"] == lu.LocalSGD(4, steps=5)


def test_guards_are_a_context_manager():
    checks = mock.Mock()
    optimizer = torch.optim.SGD([torch.zeros(1)])
    with Guards(lambda parameter: checks):
        optimizer.step()
    optimizer.step()
    checks.on_any_step.assert_called_once_with(optimizer, is_for_model=True)


def test_summary_of_missing_modules_keeps_its_name():
    assert summary.describe_missing_modules is summary.describe_environment


def test_check_devices_takes_workers_and_replicas():
    assert check_devices(["cpu"] * 2, False, 2, 2, replicas=1) == [torch.device("cpu")] * 2
    with pytest.raises(lu.ArgumentError, match="3 devices for 2 worker"):
        check_devices(["cpu"] * 3, virtual=False, workers=2)


def test_check_types_takes_a_method_or_none():
    check_types(make_task())
    check_types(task=make_task(), method=lu.SGD())
    with pytest.raises(lu.ArgumentError, match="method"):
        check_types(task=make_task(), method=None)


def test_write_tables_takes_an_enrollment():
    book, enrollment = mock.Mock(), mock.Mock()
    with mock.patch.object(report, "load_results") as load, mock.patch.object(report, "_write_tables"):
        report.write_tables(book, enrollment=enrollment)
    load.assert_called_once_with(book, enrollment.entries)


def test_create_sandbox_copies_a_folder(tmp_path):
    (tmp_path / "data.txt").write_text("1 2 3")
    with create_sandbox(source_folder=tmp_path) as sandbox:
        assert (sandbox.work / "data.txt").read_text() == "1 2 3"


def test_print_results_takes_any_number_of_races(capsys):
    sweep = race_with_times(SyncSGD=([2, 3], [8, 9]), LayUp=([2, 3], [3, 4]))
    race.print_results()
    race.print_results(sweep=sweep)
    one = capsys.readouterr().out
    race.print_results(sweep, sweep)
    assert "LayUp" in one
    assert capsys.readouterr().out == 2 * one


def test_pluralize_takes_the_keywords_of_both_releases():
    pluralize = import_module("minilayup.figures.straggler_bench").pluralize
    assert pluralize(number=2, what="step") == pluralize(count=2, noun="step") == pluralize(2, noun="step") == "2 steps"
