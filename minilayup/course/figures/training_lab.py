"""Sliders that train a real network, and a live plot of its loss."""

import html
import math
from collections.abc import Callable
from typing import Any

from matplotlib.axes import Axes
from matplotlib.figure import Figure as Canvas
lazy import ipywidgets as w

from ...display import plotting
from ...errors import Diverged
from ...experiments.trials import expect_divergence
from ...methods import Method
from ...trainer.results.result import Point
from ...trainer.train import train
from ..resources import small_task
from ..timeline import Timeline
from . import jupyter
from .saved import SavedDisplay, take_snapshot

RATES = (0.005, 0.01, 0.02, 0.03, 0.05, 0.1, 0.2, 0.3, 0.5)
MAX_LOSS = 3.0  # Guessing among ten classes has a loss of 2.3. Larger losses are drawn at this height.


class TrainingLab:
    """A button that trains `small_task` on the virtual clock with the settings of the controls beside it.

    Displaying it makes the first run. The plot keeps the last five runs, and the notebook saves it as an image. A
    cross ends the curve of a run that diverged. If the threads have different roles, as in PD-ASGD, a timeline of the
    last run shows which of them are idle.

    Args:
        create_method: Function that takes the controls' values as keyword arguments and returns a method.
        lr: Initial value of the learning rate's slider, one of `RATES`.
        samples: Training samples per run.
        **controls: ipywidgets controls, such as ``staleness=IntSlider(max=15, description="Staleness")``.

    Attributes:
        controls: The controls by name, including "lr".
        runs: The settings and the evaluations of each run so far.
    """

    def __init__(self, create_method: Callable[..., Method], lr: float, samples: int = 12_800, **controls: Any) -> None:
        self.controls = controls | {"lr": w.SelectionSlider(options=RATES, value=lr, description="Learning rate")}
        self.runs: list[tuple[str, list[Point]]] = []
        self._create_method = create_method
        self._samples = samples
        self._diverged: set[int] = set()  # Indices into `runs`.
        self._plot = w.HTML()
        self._timeline = w.HTML()
        self._canvas = Canvas()

    def run(self) -> str:
        """Train with the current settings while the plot follows the loss, and return a description of the outcome."""
        settings = {name: control.value for name, control in self.controls.items()}
        label = ", ".join(
            f"{name} {getattr(control, 'label', control.value)}" for name, control in self.controls.items()
        )
        lr = settings.pop("lr")
        points: list[Point] = []

        def on_evaluation(point: Point, _: object) -> None:
            points.append(point)
            self._draw()

        method = self._create_method(**settings)
        self.runs.append((f"{label} (stopped)", points))  # Until it completes.
        options: dict[str, Any] = {"samples": self._samples, "batch_size": 32, "evaluate_every": 640, "progress": False}
        self._timeline.value = ""
        try:
            with expect_divergence():
                result = train(small_task(), method, lr=lr, engine="virtual", on_evaluation=on_evaluation, **options)
        except Diverged:
            outcome = "diverged"
            self._diverged.add(len(self.runs) - 1)
        else:
            outcome = (
                f"accuracy {result.score:.0%} after {result.seconds:.0f} s, mean τ {result.trace.mean_staleness():.1f}"
            )
            if result.threads > result.workers:
                self._timeline.value = Timeline({label: result})._repr_html_()
        self.runs[-1] = f"{label}: {outcome}", points
        self._draw()
        return f"{label}: {outcome}."

    def _draw(self) -> None:
        with plotting.use_style():
            self._canvas = Canvas(figsize=(7.2, 3.8))
            panels = self._canvas.subplots(1, 2, sharey=True, gridspec_kw={"bottom": 0.42, "top": 0.97, "left": 0.08})
            started = [k for k, (_, points) in enumerate(self.runs) if points]
            for k in started[-len(plotting.STYLES) :]:
                for axes, unit in zip(panels, ("samples", "seconds")):
                    self._draw_run(axes, k, unit)
            panels[0].set(xlabel="Samples", ylabel="Training loss", xlim=(0, self._samples), ylim=(0, 1.05 * MAX_LOSS))
            panels[0].set_yticks([0, 1, 2, MAX_LOSS], ["0", "1", "2", f"≥ {MAX_LOSS:g}"])
            # On a linear axis, a run with eight workers would fill only an eighth of the panel.
            panels[1].set(xlabel="Time (virtual s, log scale)", xscale="log", xticks=(10, 30, 100, 300, 1000))
            panels[1].xaxis.set_major_formatter("{x:g}")
            panels[1].minorticks_off()
            panels[0].legend(loc="upper left", bbox_to_anchor=(-0.15, -0.22))
        self._plot.value = plotting.render_svg(self._canvas, "Training loss", prefix=f"m{self._plot.model_id}")

    def _draw_run(self, axes: Axes, k: int, unit: str) -> None:
        label, (untrained, *later) = self.runs[k]
        xs = [getattr(point, unit) for point in (untrained, *later)]
        if unit == "seconds":
            xs[0] = math.nan  # The logarithmic axis has no 0.
        # No batch precedes the first evaluation. An untrained model has about the same loss on the test set.
        losses = [untrained.metrics["loss"], *(point.loss for point in later)]
        heights = [min(loss, MAX_LOSS) for loss in losses]
        curve = plotting.draw_curve(axes, k, xs, heights, markersize=3, label=label)
        if k in self._diverged:
            axes.plot(xs[-1], MAX_LOSS, "x", color=curve.get_color(), markersize=10, markeredgewidth=2, clip_on=False)

    def _ipython_display_(self) -> None:
        def on_click(_: object) -> None:
            button.disabled = True
            status.value = "Training…"
            if box._view_count:
                sync.start()
            else:  # No page shows the controls yet, so the kernel has their values.
                run_and_report()

        def run_and_report() -> None:
            text = "Interrupted. Press “Train” to start a new run."
            try:
                description = self.run()
                saved.update(take_snapshot(self._canvas, description))
                text = description
            except Exception as error:  # Jupyter would show a callback's exception only in its log console.
                text = f"The run failed. {type(error).__name__}: {error}"
            finally:
                status.value = html.escape(text)
                button.disabled = False

        button = w.Button(description="Train", button_style="primary", layout={"width": "auto"})
        button.add_class("minilayup-run")
        button.on_click(on_click)
        status = w.HTML()
        status.add_class("minilayup-words")
        for control in self.controls.values():
            jupyter.prepare_control(control)
        sync = jupyter.PageSync(self.controls.values(), run_and_report)
        controls = w.Box([*self.controls.values(), button], layout=jupyter.WRAP)
        hidden = [w.HTML(jupyter.NARROW_STYLE), jupyter.describe_scales(self.controls.values())]
        box = w.VBox([controls, status, self._plot, self._timeline, *hidden])
        box.add_class("minilayup-figure")
        saved = SavedDisplay(box, jupyter.PAGE_SCRIPT)
        on_click(button)
