"""Tests that logging and evaluating change no verdict. They add such code to the reference solutions."""

import ast
import io
import logging
import queue
import threading
import time
import warnings

import numpy as np
import pytest
import torch
from tqdm import tqdm

from minilayup import course, tasks
from minilayup.course.lessons.student_hogwild import _Trial
from tests.course.lessons.lessons import load, read_cells

pytestmark = pytest.mark.usefixtures("no_leaked_threads")
slow = pytest.mark.slow

# The ranks of 02.4 get copies of the global variables, and a lock cannot be copied.
LOG = """
print(threading.current_thread().name, time.perf_counter(), file=io.StringIO())
logging.getLogger("student").warning("%s", counts[0])
counts[0] += 1
tally.add_(1)
"""
LOCKED_LOG = f"{LOG}with log_lock: tally.add_(1)"


@pytest.fixture(autouse=True)
def no_tqdm_monitor(monkeypatch):
    monkeypatch.setattr(tqdm, "monitor_interval", 0)  # Its thread would outlive the test.


def define(id, source):
    names = {"__name__": "__main__", "io": io, "logging": logging, "queue": queue, "threading": threading}
    names |= {"time": time, "np": np, "tqdm": tqdm, "counts": np.zeros(4), "tally": torch.zeros(()), "history": []}
    names |= {"log_lock": threading.Lock(), "log_rlock": threading.RLock()}
    exec(read_cells(id[:2])["setup"], names)
    exec(compile(source, "<answer>", "exec"), names)
    return names[f"answer_{id.replace('.', '_')}"]


def grade(id, *edits):
    """Grade the reference solution after inserting, for each (line, code), that code below that line."""
    lesson = course.open(id[:2])
    lines = lesson.solution(id).splitlines()
    for anchor, code in edits:
        position = max(k for k, line in enumerate(lines) if anchor in line)
        indent = len(lines[position]) - len(lines[position].lstrip()) + 4 * lines[position].endswith(":")
        indent -= 4 * code.startswith("<")  # After the enclosing block.
        lines[position + 1 : position + 1] = [" " * indent + line for line in code.lstrip("<").splitlines()]
    return lesson.grade(id, define(id, "\n".join(lines)))


QUICK_IDS = ["01.2", "02.2", "04.3", "05.2", "05.4", "06.3", "09.5", "10.2", "10.4", "11.2", "13.2"]
SLOW_IDS = ["00.2", "02.4", "03.2", "04.4", "07.4", "07.5", "08.2", "09.3", "09.4", "12.2", "99.3"]


@pytest.mark.ci_cases(*QUICK_IDS, "03.2", "04.4", "07.5")
@pytest.mark.sampled
@pytest.mark.parametrize("id", [*QUICK_IDS, *(pytest.param(id, marks=slow) for id in SLOW_IDS)])
def test_logging_before_every_statement_passes(id):
    lesson = course.open(id[:2])
    tree = ast.parse(lesson.solution(id).replace("    import threading\n", ""))
    log = ast.parse(LOG if id == "02.4" else LOCKED_LOG).body
    functions = [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)]
    for block in {node for function in functions for node in ast.walk(function) if isinstance(node, ast.stmt)}:
        if hasattr(block, "body"):
            block.body = [new for statement in block.body for new in (*log, statement)]
        if isinstance(block, ast.For) and "batches" in ast.unparse(block.iter):
            block.iter = ast.parse(f"tqdm({ast.unparse(block.iter)}, file=io.StringIO())", mode="eval").body
    verdict = lesson.grade(id, define(id, ast.unparse(tree)))
    assert verdict.passed, str(verdict)


def list_evaluations(loss, model):
    """Return ways to evaluate a loss, and to log the norm of its gradient."""
    return {
        "item": f"history.append({loss}.item())",
        "graph": f"history.append({loss})",
        "no_grad": f"{model}.eval()\nwith torch.no_grad(): history.append({loss})\n{model}.train()",
        "inference": f"with torch.inference_mode(): history.append({loss})",
        "locked": f"with log_lock: history.append({loss}.item())",
        "norm": f"history.append(torch.autograd.grad({loss}, list({model}.parameters()))[0].norm())",
    }


ALL_BATCHES = "loss_fn(model(torch.cat([x for x, _ in batches])), torch.cat([y for _, y in batches]))"
# {name: (exercise, line above, loss, module)}
PLACES = {
    "01.2 in a step": ("01.2", ".backward()", "loss(model, batches[0])", "model"),
    "02.2 in a step": ("02.2", "All workers have stored", "F.cross_entropy(model(x), y)", "model"),
    "04.4 before": ("04.4", "import torch", "loss_fn(model(batches[0][0]), batches[0][1])", "model"),
    "04.4 after": ("04.4", "thread.join()", f"<{ALL_BATCHES}", "model"),
    "04.4 between joins": ("04.4", "thread.join()", ALL_BATCHES, "model"),
    "04.4 before a step": ("04.4", "in shard:", "loss_fn(view(inputs), targets)", "view"),
    "04.4 in a step": ("04.4", ".backward()", "loss_fn(view(inputs), targets)", "view"),
    "04.4 after a step": ("04.4", "optimizer.step()", ALL_BATCHES, "model"),
    "07.5 before": ("07.5", "todo, free, ready =", "loss_fn(model, batches[0])", "model"),
    "07.5 after": ("07.5", "thread.join()", "<loss_fn(model, batches[0])", "model"),
    "07.5 in the caller": ("07.5", "ready.put(None)", "loss_fn(model, batches[-1])", "model"),
    "07.5 forward": ("07.5", "view = free.get()", "loss_fn(view, batch)", "view"),
    "07.5 backward": ("07.5", "loss.backward()", "loss_fn(view, batches[0])", "view"),
    "09.5 before": ("09.5", "current_peer = peer", "F.cross_entropy(replicas[i](x[:4]), y[:4])", "replicas[i]"),
    "09.5 after": ("09.5", ".backward()", "F.cross_entropy(replicas[i](x), y)", "replicas[i]"),
    "12.2 in a stage": ("12.2", ".backward()", "stage(x.detach()).sum()", "stage"),
}


def list_cases():
    for name, (id, anchor, loss, model) in PLACES.items():
        for style, code in list_evaluations(loss.lstrip("<"), model).items():
            yield pytest.param(id, anchor, "<" * loss.startswith("<") + code, id=f"{name}, {style}")


@pytest.mark.ci_cases("0[479]*item", "0[479]*norm", "0[47]*locked", "07.5 after*", "02.2*locked")
@slow
@pytest.mark.parametrize(("id", "anchor", "code"), [*list_cases()])
def test_evaluation_passes(id, anchor, code):
    verdict = grade(id, (anchor, code))
    assert verdict.passed, str(verdict)


@slow
def test_paused_thread_is_not_credited_with_the_write_of_another(monkeypatch):
    snapshot = _Trial._snapshot

    def snapshot_in_turn(trial):
        assert threading.current_thread() not in trial.stepper._paused
        return snapshot(trial)

    monkeypatch.setattr(_Trial, "_snapshot", snapshot_in_turn)
    verdict = grade("04.4", ("in shard:", list_evaluations("loss_fn(view(inputs), targets)", "view")["norm"]))
    assert verdict.passed, str(verdict)


NORM = "history.append(torch.nn.utils.get_total_norm([p.grad for p in view.parameters()]).item())"
MONITOR = """
stop = threading.Event()
def watch():
    while not stop.wait(0.01):
        {}
monitor = threading.Thread(target=watch)
monitor.start()
"""
STOP_MONITOR = ("thread.join()", "<stop.set()\nmonitor.join()")
OTHERS = {
    "03.2 prints the weights": ("03.2", [("compute(w[i]", "history.append(f'{w} {w[:]} {np.array(w) / 3}')")]),
    "03.2 prints an array": ("03.2", [("low, high =", "if counts[0] < 4: str(np.random.rand(900))\ncounts[0] += 1")]),
    "03.2 has a lock for its log": ("03.2", [("compute(w[i]", "with log_rlock: history.append(i)")]),
    "04.4 logs the gradient norm": ("04.4", [(".backward()", NORM)]),
    "04.4 differentiates a pass twice": (
        "04.4",
        [
            ("zero_grad()", "loss = loss_fn(view(inputs), targets)"),
            ("loss = ", "torch.autograd.grad(loss, list(view.parameters()), retain_graph=True)"),
            ("retain_graph", "loss.backward()\noptimizer.step()\ncontinue"),
        ],
    ),
    "04.4 ends with backward()": ("04.4", [("thread.join()", f"<{ALL_BATCHES}.backward()")]),
    "04.4 has a monitor": ("04.4", [("import torch", MONITOR.format(ALL_BATCHES)), STOP_MONITOR]),
    "04.4 monitors the gradient": (
        "04.4",
        [("import torch", MONITOR.format(list_evaluations(ALL_BATCHES, "model")["norm"])), STOP_MONITOR],
    ),
    "06.3 reads the loss": ("06.3", [("view.backward(loss)", "print(f'{loss.item():.2f}')")]),
    "06.3 evaluates": ("06.3", [("view.backward(loss)", "with torch.no_grad(): view.forward(0)")]),
    "07.4 reads the loss": ("07.4", [("view.backward(loss)", "history.append(loss.item())")]),
    "07.4 evaluates": ("07.4", [("view = free.get()", "if batch.index % 10 == 0: view.forward(batch)")]),
    "07.5 logs the gradient norm": ("07.5", [("def on_gradient", "history.append(leaf.grad.norm().item())")]),
    "07.5 differentiates a pass twice": (
        "07.5",
        [("view, loss = item", "torch.autograd.grad(loss, list(view.parameters()), retain_graph=True)")],
    ),
    "07.5 logs the queue": ("07.5", [("view = free.get()", "print(ready.qsize())"), ("= item", "print(free.qsize())")]),
    "07.5 has a monitor": ("07.5", [("todo, free,", MONITOR.format("loss_fn(model, batches[0])")), STOP_MONITOR]),
    "09.4 evaluates": ("09.4", [("view.backward(loss)", "with torch.no_grad(): view.forward(batch).item()")]),
    "10.4 describes the batch": ("10.4", [("record_stream(c", "print(upcoming.shape, upcoming.device, batch.mean())")]),
    "10.4 keeps statistics": (
        "10.4",
        [("current = None", "means = []"), ("upcoming = ", "means.append(upcoming.mean(0))")],
    ),
    "10.4 logs the GPU": ("10.4", [("record_stream(c", "print(copy_stream.query(), cuda.memory_allocated())")]),
}


@pytest.mark.ci_cases("0[3467]*", "10*")
@slow
@pytest.mark.parametrize("name", OTHERS)
def test_other_diagnostics_pass(name):
    id, edits = OTHERS[name]
    verdict = grade(id, *edits)
    assert verdict.passed, str(verdict)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("id", "anchor", "code", "phrase"),
    [
        ("03.2", "low, high =", "with log_rlock: locks[low].acquire()\nlocks[low].release()", "holds log_rlock"),
        ("03.2", "low, high =", "time.sleep(1)", "uses sleep"),
        ("04.4", "thread.join()", f"<{ALL_BATCHES}.backward()\ntorch.optim.SGD(model.parameters()).step()", "altered"),
        ("07.5", "view = free.get()", "loss_fn(view, batch).backward()", "two forward passes"),
        ("10.4", "yield current", "print(current.sum().item())", "blocks the host"),
        ("10.4", "record_stream(c", "while not copy_stream.query(): pass", "polling with Stream.query()"),
    ],
)
def test_diagnostics_that_cause_the_tested_mistake_fail(id, anchor, code, phrase):
    assert phrase in grade(id, (anchor, code)).yours


@pytest.mark.exhaustive
@slow
@pytest.mark.parametrize(
    ("id", "evaluate"),
    [
        ("04.4", lambda model, loss_fn, batches: loss_fn(model(batches[0][0]), batches[0][1])),
        ("07.5", lambda model, loss_fn, batches: loss_fn(model, batches[0])),
    ],
)
def test_evaluations_hide_no_mistake(id, evaluate):
    for mistake, (answer, phrase) in load(id[:2]).MUTANTS[id].items():

        def with_evaluations(model, loss_fn, batches, *settings, answer=answer):
            evaluate(model, loss_fn, batches)
            answer(model, loss_fn, batches, *settings)
            evaluate(model, loss_fn, batches)

        verdict = course.open(id[:2]).grade(id, with_evaluations)
        assert not verdict.passed, mistake
        assert phrase.lower() in str(verdict).lower() or mistake == "a wrong signature", mistake


def test_evaluations_hide_no_missing_barrier():
    source = (
        course.open("02").solution("02.2").replace("meet()  # All workers have read", "[model(x) for _ in 'abcd'] #")
    )
    assert not course.open("02").grade("02.2", define("02.2", source)).passed


def test_perplexity_with_a_graph_causes_no_warning():
    def perplexity(model, rows, batch_size):
        loss = tasks.language_model_loss
        return (sum(len(batch) * loss(model, batch) for batch in rows.split(batch_size)) / len(rows)).exp()

    was_always = torch.is_warn_always_enabled()
    torch.set_warn_always(True)  # Otherwise, PyTorch warns only once per process.
    try:
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            assert course.open("11").grade("11.2", perplexity).passed
    finally:
        torch.set_warn_always(was_always)
    assert not caught
