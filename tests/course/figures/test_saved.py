"""Tests of the images that figures leave in a saved notebook. tests/course/browser/test_saved.py displays them."""

import math
from types import SimpleNamespace
from xml.etree import ElementTree

import pytest

import minilayup as lu
from minilayup.course import figures
from minilayup.course.figures import browser
from minilayup.course.figures.saved import WIDGET_TYPE
from minilayup.course.lesson import LESSONS
from minilayup.display import plotting
from minilayup.display.progress import progress_bar
from minilayup.errors import Diverged

PNG_SIGNATURE = b"\x89PNG"


@pytest.fixture
def outputs(monkeypatch):
    """Record what is displayed. An update replaces its output."""
    pytest.importorskip("ipywidgets")
    recorded = []

    def display(value, **_):
        index = len(recorded)
        recorded.append(value)
        return SimpleNamespace(update=lambda value, **_: recorded.__setitem__(index, value))

    for module in ("course.figures.saved", "display.progress"):
        monkeypatch.setattr(f"minilayup.{module}.display", display)
    return recorded


def get_widget(output):
    import ipywidgets

    return ipywidgets.widget_serialization["from_json"](f"IPY_MODEL_{output[WIDGET_TYPE]['model_id']}", None)


@pytest.mark.parametrize("key", figures.LIVING)
def test_browser_figure_has_its_preview(key):
    """Run ``make figures`` if a preview is missing."""
    figure = figures.LIVING[key]()
    assert browser.PREVIEWS[figure.module] == (f"{key}_{LESSONS[key]}" if key in LESSONS else key.replace(" ", "_"))
    assert figure._repr_png_().startswith(PNG_SIGNATURE)
    assert len(figure._repr_png_()) < 40_000
    assert '<img src="data:image/png;base64,' in figure.page().partition("<script")[0]


@pytest.mark.parametrize("previews", [{}, {"race": "missing"}], ids=["unlisted", "no file"])
def test_missing_preview_falls_back_to_text(monkeypatch, previews):
    monkeypatch.setattr(browser, "PREVIEWS", previews)
    figure = figures.Race()
    assert figure._repr_png_() is None
    assert "<img" not in figure.page()
    assert repr(figure) == figure.placeholder
    assert figure.placeholder in figure.page()


def test_plot_in_a_kernel_embeds_an_image_and_stays_valid_svg(monkeypatch):
    monkeypatch.setattr("IPython.get_ipython", lambda: SimpleNamespace(kernel=object()))
    root = ElementTree.fromstring(plotting.render(plotting.canvas(2, 2), 'a > "b" & {c}'))
    assert root.find("{*}desc/{*}img").get("alt") == root.get("aria-label") == 'a > "b" & {c}'


def test_plot_outside_a_kernel_embeds_no_image():
    pytest.importorskip("ipykernel")
    assert "<img" not in plotting.render(plotting.canvas(2, 2), "a plot")


def create_lab(outputs, samples):
    """Display the staleness widget of lesson 04, and return it with its button and status."""
    from ipywidgets import IntSlider

    lab = figures.TrainingLab(lambda staleness: lu.Hogwild(staleness + 1), 0.2, samples, staleness=IntSlider(max=15))
    lab._ipython_display_()
    controls, status, *_ = get_widget(outputs[0]).children
    return lab, controls.children[-1], status


@pytest.mark.exhaustive
def test_training_lab_diverges_with_staleness_and_recovers_with_a_lower_rate(outputs):
    lab, button, status = create_lab(outputs, 12_800)
    lab.controls["staleness"].value = 7
    button.click()
    assert status.value == outputs[1]["text/plain"] == "staleness 7, lr 0.2: diverged."
    lab.controls["lr"].value = 0.03
    button.click()
    assert [points[-1].score > 0.65 for label, points in lab.runs if "diverged" not in label] == [True, True]
    assert all(label in lab._plot.value for label, _ in lab.runs)


@pytest.mark.slow
def test_training_lab_draws_during_a_run_and_survives_an_interrupt(outputs):
    lab, button, status = create_lab(outputs, 640)

    def interrupt(change):
        lab._plot.unobserve(interrupt, "value")
        assert status.value == "Training…"
        raise KeyboardInterrupt

    lab._plot.observe(interrupt, "value")
    with pytest.raises(KeyboardInterrupt):
        button.click()
    assert status.value.startswith("Interrupted")
    assert not button.disabled
    button.click()
    assert ["stopped" in label for label, _ in lab.runs] == [False, True, False]


@pytest.mark.slow
@pytest.mark.parametrize("evaluations", [1, 3], ids=["before any progress", "above the axis"])
def test_training_lab_shows_where_a_run_diverged(monkeypatch, evaluations):
    def diverge(*_, on_evaluation, **__):
        for k, loss in enumerate([math.nan, 4.8, 4961.0][:evaluations]):
            on_evaluation(SimpleNamespace(samples=640 * k, seconds=6.0 * k, loss=loss, metrics={"loss": 2.3}), None)
        raise Diverged

    pytest.importorskip("ipywidgets")
    monkeypatch.setattr("minilayup.course.figures.training_lab.train", diverge)
    lab = figures.TrainingLab(lu.SGD, lr=0.5)
    assert lab.run() == "lr 0.5: diverged."
    curve, cross = lab._canvas.axes[0].lines
    assert list(curve.get_ydata()) == [2.3, 3, 3][:evaluations]
    assert cross.get_xydata().tolist() == [[640 * (evaluations - 1), 3]]
    assert lab._canvas.axes[0].get_ylim()[1] > 3


def test_training_lab_reports_a_failed_run_and_stays_usable(outputs):
    from ipywidgets import IntSlider

    lab = figures.TrainingLab(lambda workers: lu.Hogwild(workers), 0.2, 64, workers=IntSlider(0))
    lab._ipython_display_()
    controls, status, *_ = get_widget(outputs[0]).children
    assert status.value.startswith("The run failed. ArgumentError: workers=0")

    lab.controls["workers"].value = 2
    controls.children[-1].click()
    assert status.value.startswith("workers 2, lr 0.2: accuracy")
    assert not controls.children[-1].disabled


def test_progress_bar_in_a_kernel_is_text_that_vanishes(outputs, monkeypatch):
    monkeypatch.setattr("IPython.get_ipython", lambda: SimpleNamespace(kernel=object()))
    bar = progress_bar(10, "samples")
    bar.delay = bar.mininterval = 0
    bar.update(5)
    assert "5/10" in outputs[0]["text/plain"]
    bar.close()
    assert outputs == [{"text/plain": ""}]
