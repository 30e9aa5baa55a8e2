"""Tests of the model of lesson 01's figure against the library's profiler."""

import json

import node
import pytest
import torch
from measured_step import measure_step

import minilayup as lu
from minilayup.course.figures import StepProfile
from minilayup.experiments.footprint import live_activations

pytestmark = pytest.mark.node


def test_every_setting_selects_its_stored_step_and_fits_the_axis():
    models = node.node(
        "step_profile",
        """Object.keys(figure.controls[0].options).flatMap(model =>
             Object.keys(figure.controls[1].options).map(batch => figure.start({model, batch}, data)))""",
    )
    for model, step in zip(models, StepProfile().data, strict=True):
        assert model["step"] == step
        assert model["beta"] == pytest.approx(step["beta"], abs=0.002)
        assert max(end for _, end in model["update"]) <= 4
        sizes = [size for _, size in model["memory"]]
        peak_time, _ = model["memory"][sizes.index(model["peak"])]
        assert peak_time == pytest.approx(1, abs=0.1)
        assert sizes[-1] == 0


def test_model_agrees_with_a_new_profile():
    task = lu.tasks.fashion_mnist("mlp")
    step = measure_step(task, 16, "MLP", rounds=1, repeats=1)
    start = 'figure.start({model: "mlp", batch: "16"}, steps)'
    new, stored = node.node("step_profile", f"[[{json.dumps(step)}], data].map(steps => {start})")
    assert new["beta"] == pytest.approx(step["beta"], rel=0.01, abs=0.002)
    assert stored["step"]["counted"] == step["counted"]
    assert (
        stored["peak"] == new["peak"] == live_activations(task, task.model(), task.train.batch(torch.arange(16))).peak
    )


def test_answer_is_hidden_until_the_step_has_played():
    describe = """seconds => {
      const settings = livingModule.openingOf(figure), model = figure.advance(figure.start(settings, data), seconds);
      const view = {settings, data, guess: 1.5, bet: null, told: false}, beta = model.beta.toFixed(2);
      return [figure.draw(model, view), figure.say(model, view)].map(words => words.includes(" " + beta));
    }"""
    assert node.node("step_profile", f"[0, 3].map({describe})") == [[False, False], [True, True]]
