"""Programs written for release 9e1a84e. This file also passes with that release's code."""

import dataclasses
import json
import random
from pathlib import Path

import pytest
import torch
from minilayup.budget import Batch, Budget
from minilayup.observe import RealObserver, VirtualObserver
from minilayup.replica import trainable
from minilayup.trace import Trace
from minilayup.view import View

import minilayup as lu
from minilayup import evaluate, gossip

OPTIONS = {"samples": 128, "batch_size": 16, "engine": lu.Virtual(jitter=0), "progress": False}


def weights(model):
    return torch.nn.utils.parameters_to_vector(model.parameters())


def test_custom_method_uses_old_run_view_and_batch():
    schedule = lu.rules.WarmUp(64)

    @dataclasses.dataclass(frozen=True)
    class Custom(lu.Method):
        def programs(self, run):
            assert (run.schedule, run.link, run.layers) == (schedule, None, "module")
            replica = run.replica()

            def worker():
                view = run.view(replica, run.write)
                for batch in run.batches(0):
                    loss = view.forward(Batch(batch.index, batch.samples, batch.data))
                    assert view.value == loss.item()
                    assert view.read == [batch.index] * len(view.layers)
                    assert view.since == run.clock.now()
                    assert view.weights == "live"
                    assert view.place.device == torch.device("cpu")
                    view.backward(loss)

            return [lu.Program(0, worker)]

    custom = lu.train(lu.tasks.quadratic(), Custom(), schedule=schedule, **OPTIONS)
    reference = lu.train(lu.tasks.quadratic(), lu.SGD(), schedule=schedule, **OPTIONS)
    assert torch.equal(weights(custom.model), weights(reference.model))


def test_custom_method_constructs_a_view():
    @dataclasses.dataclass(frozen=True)
    class Custom(lu.Method):
        def programs(self, run):
            view = View(run.replica(), run.task.loss, run.write, run.observer, "block", "stashed")
            return [lu.Program(0, lambda: [view.backward(view.forward(batch)) for batch in run.batches(0)])]

    custom = lu.train(lu.tasks.quadratic(), Custom(), **OPTIONS)
    assert custom.samples == 128
    assert torch.equal(weights(custom.model), weights(lu.train(lu.tasks.quadratic(), lu.SGD(), **OPTIONS).model))


@pytest.mark.parametrize("clock_class", [lu.VirtualClock, lu.RealClock])
@pytest.mark.parametrize("method", [lu.SyncSGD(2), lu.LayUp(2, probability=1.0)], ids=str)
def test_run_is_constructed_without_a_plan(method, clock_class):
    task = lu.tasks.quadratic()
    model = task.model()
    clock = clock_class()
    trace = Trace(2, [name for name, *_ in trainable(model)])
    run = lu.Run(task, method, model, clock, Budget(128, None, None, 16), lu.rules.SGD(), lu.rules.Constant(), trace)
    check = evaluate.Evaluator(run, 128, on_the_fly=False).note
    if clock_class is lu.RealClock:
        run.observer = RealObserver(clock, trace, [1, 1], check, run.written)
    else:
        costs = {"forward": [1.0] * len(trace.layers), "backward": [2.0] * len(trace.layers)}
        run.observer = VirtualObserver(clock, trace, [1, 1], check, run.written, costs, 0, "batch", [random] * 2)
    programs = method.programs(run)
    for index, program in enumerate(programs):
        program.index = index
    clock.run(programs)

    assert run.samples == 128
    assert sum(event.kind == "write" for event in trace.events()) == 8 * len(trace.layers)
    assert evaluate.test_score(run.replicas[0].module, task) < evaluate.test_score(model, task)


def test_result_takes_state_after_lost_workers():
    result = lu.train(lu.tasks.quadratic(), lu.SGD(), **OPTIONS)
    copy = lu.Result(*(getattr(result, field.name) for field in dataclasses.fields(result) if field.name != "unscored"))
    assert copy.state is result.state
    assert copy.summary() == result.summary()


def test_gossip_module_has_all_exchange_rules():
    expected = {gossip.Average, gossip.PushSum, gossip.Relaxed, gossip.Increment, gossip.Cumulative}
    assert set(gossip.EXCHANGES.values()) == expected


@pytest.mark.slow
def test_grading_functions_export_grade_and_write(tmp_path, forked_kernels):
    from minilayup.course import grading

    grading.export(tmp_path / "handout", ["00"])
    notebook = json.loads((tmp_path / "handout" / "00_start_here.ipynb").read_text(encoding="utf-8"))
    solutions = (Path(lu.__file__).parents[1] / "notebooks" / "solutions" / "lesson_00.py").read_text(encoding="utf-8")
    notebook["cells"].append({"cell_type": "code", "id": "answers", "metadata": {}, "source": solutions})
    for student, text in {"solved": json.dumps(notebook), "unreadable": "{"}.items():
        (tmp_path / "in" / student).mkdir(parents=True)
        (tmp_path / "in" / student / "00.ipynb").write_text(text, encoding="utf-8")

    graded = grading.grade(tmp_path / "in")
    assert grading.as_table(graded).rows == [["solved", "2", "2"], ["unreadable", "–", "0"]]
    files = grading.write(graded, tmp_path / "out")
    assert [file.name for file in files] == ["grades.csv", "solved.md", "unreadable.md"]
    assert "solved,00.1,1,1,1," in files[0].read_text(encoding="utf-8")
