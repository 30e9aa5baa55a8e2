"""Tests of the static site in a real browser, loaded from disk without a server, kernel or network."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from minilayup.course.site.builder import build
from tests.course.browser.lab import NOTEBOOKS
from tests.course.browser.scripts import BROKEN_FORMULAS, BROWSER_FIGURE, CLIPPED_LABELS

pytestmark = [pytest.mark.browser, pytest.mark.xdist_group("site")]

MEANING = '<details class="meaning"><summary>After your prediction</summary>\n\nAll of them wait.\n\n</details>'
LESSONS = sorted(path.stem for path in NOTEBOOKS.glob("[0-9]*.ipynb"))
SCREENS = {"laptop": {"width": 1280, "height": 800}, "phone": {"width": 390, "height": 844}}
MIN_VISIBLE_HEIGHT = 60  # Pixels of a figure's plot that must be on the first screen.

LONG_SUM = " + ".join(f"x_{{{index}}}" for index in range(30))
FORMULAS = (
    r"""# Formulas

$$
\begin{aligned}
\theta_{t+1} &= \theta_t - \eta\,\nabla L(\theta_{t-\tau}) \\
\mathbb{E}\lVert g \rVert^2 &\le \underbrace{\operatorname{Var}(g)}_{\text{noise}} + \sum_{i=1}^n \|\bar\theta_i\|^2
\end{aligned}
$$

$$
W = \begin{pmatrix} \tfrac12 & \tfrac12 \\ 0 & 1 \end{pmatrix}, \qquad
w = \begin{cases} 1 & \text{if } x < 0 \\ 0 & \text{otherwise} \end{cases} \tag{1}
$$

| $\eta$ | norm |
|---|---|
| $a_1 * b_2 * c$ | $|x| \le \|x\|$ |

* A list with $\sqrt{\tau}$.

<details open><summary>Why $\tau<n$?</summary>
Because $\frac{a}{b}$.
</details>
"""
    + f"\n$$\n{LONG_SUM}\n$$\n\nInline: $\\left({LONG_SUM}\\right)$\n"
)
HOSTILE = r"""# Hostile

$\href{javascript:alert(1)}{x}$ $\url{javascript:alert(1)}$ $\includegraphics{injected.png}$ $\htmlId{injected}{x}$
$\htmlStyle{position:fixed}{x}$ $\text{<img src=injected.png onerror=alert(1)>}$ $\def\a{\a\a}\a$ $\rule{1em}{9999em}$
$\unknown <img src=injected.png onerror=alert(1)>$ <span class="math inline">\href{javascript:alert(1)}{x}</span>
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build a site that starts with two lessons that have a figure."""
    folder = tmp_path_factory.mktemp("lessons")
    for name, figure in (("00_alive", "Race"), ("01_lanes", "Lanes")):
        cells = [
            {"cell_type": "markdown", "source": f"# {name}\n\nWho waits?"},
            {"cell_type": "code", "source": f"figures.{figure}()"},
            {"cell_type": "markdown", "source": MEANING},
            {"cell_type": "code", "source": "x = '" + 300 * "long " + "'"},
        ]
        (folder / f"{name}.ipynb").write_text(json.dumps({"cells": cells}))
    three_figures = ["figures.Race()", "figures.Race()", MEANING, "figures.Race()", MEANING]
    for name, sources in {"formulas": [FORMULAS], "hostile": [HOSTILE], "figures": three_figures}.items():
        cells = [
            {"cell_type": "code" if text.startswith("figures.") else "markdown", "source": text} for text in sources
        ]
        (folder / f"{name}.ipynb").write_text(json.dumps({"cells": cells}))
    build(folder / "a site", folder)
    return folder / "a site"


@pytest.fixture(scope="module")
def course(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the course's site with its download links, which push the figures down."""
    folder = tmp_path_factory.mktemp("course")
    build(folder, home="https://github.com/example/minilayup")
    return folder


@pytest.fixture
def page(chromium: Any) -> Iterator[Any]:
    """Open a narrow page with reduced motion, and fail on any error, warning or network request."""
    context = chromium.new_context(viewport={"width": 320, "height": 600}, reduced_motion="reduce")
    page = context.new_page()
    faults = []
    page.on("pageerror", lambda error: faults.append(str(error)))
    page.on("dialog", lambda dialog: (faults.append(dialog.message), dialog.dismiss()))
    page.on("console", lambda message: faults.append(message.text) if message.type in ("error", "warning") else None)
    page.on(
        "request", lambda request: None if request.url.startswith(("file:", "data:")) else faults.append(request.url)
    )
    yield page
    context.close()
    assert faults == []


def test_prediction_reveals_answer_and_explanation(site: Path, page: Any) -> None:
    page.goto((site / "index.html").as_uri())
    for _ in range(2):
        page.locator("ol a, [rel=next]").first.click()
        assert not page.get_by_text("All of them wait.").is_visible()
        page.get_by_role("button", name="Submit prediction").press("Enter")
        page.get_by_text(re.compile("You predicted .*; the answer")).wait_for()
        page.get_by_text("All of them wait.").wait_for()
        assert page.evaluate("document.documentElement.scrollWidth") <= 320, "the page is wider than the window"


def test_first_tab_stop_skips_to_main_content(site: Path, page: Any) -> None:
    page.goto((site / "00_alive.html").as_uri())
    page.keyboard.press("Tab")
    assert page.evaluate("document.activeElement.getBoundingClientRect().left") >= 0
    page.keyboard.press("Enter")
    assert page.evaluate("document.activeElement.id") == "main"


def test_prediction_opens_only_the_explanation_of_its_figure(site: Path, page: Any) -> None:
    page.goto((site / "figures.html").as_uri())
    states = []
    for index in (0, 2, 1):  # The first figure has no explanation.
        page.locator(BROWSER_FIGURE).nth(index).get_by_role("button", name="Submit prediction").press("Enter")
        states.append(page.locator("details.meaning").evaluate_all("folds => folds.map(fold => fold.open)"))
    assert states == [[False, False], [False, True], [True, True]]


def test_formulas_are_typeset_and_wide_ones_scroll(site: Path, page: Any) -> None:
    page.goto((site / "formulas.html").as_uri())
    assert page.evaluate(BROKEN_FORMULAS, "main") == []
    assert page.locator(".katex").count() == 10
    assert page.locator("td").count() == 2
    assert page.evaluate("document.fonts.ready.then(fonts => [...fonts].some(font => font.status === 'loaded'))")
    assert page.evaluate("document.documentElement.scrollWidth") <= 320
    assert page.locator(".math.display").last.evaluate("box => (box.scrollLeft = 200, box.scrollLeft)") == 200


def test_formulas_cannot_inject_markup(site: Path, page: Any) -> None:
    page.goto((site / "hostile.html").as_uri())
    assert page.locator("main :is(a, img, #injected, [href], [style*=fixed])").count() == 0
    assert page.locator("main").bounding_box()["height"] < 2000
    assert any("Undefined control sequence" in fault for fault in page.evaluate(BROKEN_FORMULAS, "main"))


def find_layout_faults(page: Any) -> list[str]:
    """Return the figures' clipped labels, and a message if the page or a figure is wider than the window."""
    width = page.viewport_size["width"]
    faults = [] if page.evaluate("document.documentElement.scrollWidth") <= width else ["The page scrolls sideways."]
    for plot in page.locator(f"{BROWSER_FIGURE} svg[role=img]").all():
        box = plot.bounding_box()
        if box["x"] + box["width"] > width:
            faults.append("A figure is wider than the window.")
        faults += [f"Clipped label: {label}" for label in plot.evaluate(CLIPPED_LABELS)]
    return faults + [f"Shrunken image: {alt}" for alt in page.evaluate(SHRUNKEN_IMAGES)]


# Plots are drawn for a column of about 800 pixels.
SHRUNKEN_IMAGES = """() => [...document.images].filter(
  image => image.width < 0.75 * Math.min(800, image.getAttribute('width') ?? image.naturalWidth)
).map(image => image.alt)"""


MOVE_CONTROLS = """(figure, end) => {
  for (const control of figure.querySelectorAll('form.controls :is(input, select)')) {
    control.value = control.options ? [...control.options].at(end).value : end ? control.max : control.min;
    control.dispatchEvent(new Event('input', {bubbles: true}));
  }
}"""


@pytest.mark.ci_cases("index-*", "09_*", "00_*-phone", "04_*-phone", "13_*-phone")
@pytest.mark.parametrize("screen", SCREENS)
@pytest.mark.parametrize("name", ["index", *LESSONS])
def test_course_page_opens_on_its_figure_and_fits(course: Path, page: Any, name: str, screen: str) -> None:
    page.set_viewport_size(SCREENS[screen])
    page.goto((course / f"{name}.html").as_uri())
    assert page.locator(BROWSER_FIGURE).count(), "The page has no browser figure."
    top = page.locator(f"{BROWSER_FIGURE} svg[role=img]").first.bounding_box()["y"]
    assert top + MIN_VISIBLE_HEIGHT <= SCREENS[screen]["height"], "The figure starts below the first screen."

    page.locator("details").evaluate_all("folds => folds.forEach(fold => { fold.open = true; })")
    assert page.evaluate(BROKEN_FORMULAS, "main") == []
    assert find_layout_faults(page) == []

    for figure in page.locator(BROWSER_FIGURE).all():
        if (submit := figure.get_by_role("button", name="Submit prediction")).count():
            submit.press("Enter")
    assert find_layout_faults(page) == [], "after the prediction"
    for end in (0, -1):
        for figure in page.locator(BROWSER_FIGURE).all():
            figure.evaluate(MOVE_CONTROLS, end)
        assert find_layout_faults(page) == [], f"with the controls at their {'maximum' if end else 'minimum'}"


def test_home_page_does_not_reveal_the_prediction_of_the_layup_lesson(course: Path, page: Any) -> None:
    page.goto((course / "index.html").as_uri())
    home = page.locator(".words").inner_text()
    assert page.get_by_role("button", name=re.compile("play", re.IGNORECASE)).is_visible()

    page.get_by_role("link", name="lesson on LayUp").click()
    page.get_by_role("button", name="Submit prediction").first.press("Enter")
    answer = re.search(r"the answer is ([\d.]*\d)", page.locator(".words").first.inner_text())[1]
    assert answer not in home
