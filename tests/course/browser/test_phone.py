"""Tests of the static site on a phone with a touch screen, and after Back. They need no JupyterLab."""

import io
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from PIL import Image

from minilayup.course.figures import LIVING
from minilayup.course.site.builder import build

pytestmark = [pytest.mark.browser, pytest.mark.xdist_group("site")]

TOUCHABLE = ["Race", "StepProfile", "Lanes", "Interleaving", "DelayMap", "Pool", "Ink", "Vote", "TrafficTradeoff"]
TOUCHABLE += ["Locks", "Stationary"]
SPACE = "\n\n".join(["Text."] * 30)
WIDE = f"""# Wide

| {" | ".join(["column"] * 12)} |\n{"|---" * 12}|\n\n| fits |\n|---|\n
```\n{"wide " * 40}\n```\n\n```\nfits\n```"""
VALUES = "() => [...document.querySelectorAll('input, select')].map(control => control.value)"


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build a site with one page for each figure, and a page with wide content."""
    folder = tmp_path_factory.mktemp("phone")
    pages = {figure.__name__: [SPACE, f"figures.{figure.__name__}()", SPACE] for figure in LIVING.values()}
    for name, texts in (pages | {"wide": [WIDE]}).items():
        cells = [{"cell_type": "code" if "figures." in text else "markdown", "source": text} for text in texts]
        (folder / f"{name}.ipynb").write_text(json.dumps({"cells": cells}))
    build(folder / "site", folder)
    return folder / "site"


class Phone:
    """A page with touch input, which goes through the browser's own gesture recognition."""

    def __init__(self, page: Any, site: Path) -> None:
        self.page = page
        self.site = site
        self.cdp = page.context.new_cdp_session(page)

    def open(self, name: str) -> None:
        self.page.goto((self.site / f"{name}.html").as_uri())

    def submit(self) -> None:
        self.page.get_by_role("button", name="Submit prediction").press("Enter")

    def paste(self, line: str) -> None:
        self.page.locator(".state").evaluate("fold => { fold.open = true; }")
        self.page.locator(".state input").fill(line)
        self.page.locator(".state input").press("Enter")

    @property
    def line(self) -> str:
        return self.page.locator(".state input").input_value()

    def find_center(self, target: Any) -> tuple[float, float]:
        target.evaluate("target => target.scrollIntoView({block: 'center'})")
        box = target.bounding_box()
        return box["x"] + box["width"] / 2, box["y"] + box["height"] / 2

    def swipe(self, target: Any, dx: float, dy: float) -> bool:
        """Move a finger from the center of an element, and return whether the page scrolled."""
        x, y = self.find_center(target)
        top = self.page.evaluate("scrollY")
        for step, kind in enumerate(["touchStart", *["touchMove"] * 6]):
            point = {"x": x + dx * step / 6, "y": y + dy * step / 6}
            self.send(kind, [point])
        self.send("touchEnd", [])
        self.page.evaluate("() => new Promise(done => requestAnimationFrame(() => requestAnimationFrame(done)))")
        return self.page.evaluate("scrollY") != top

    def send(self, kind: str, points: list[dict[str, float]]) -> None:
        self.cdp.send("Input.dispatchTouchEvent", {"type": kind, "touchPoints": points})

    def tap(self, selector: str) -> None:
        self.page.touchscreen.tap(*self.find_center(self.page.locator(selector)))


@pytest.fixture
def phone(chromium: Any, site: Path) -> Iterator[Phone]:
    screen = {"width": 390, "height": 844}
    context = chromium.new_context(viewport=screen, has_touch=True, is_mobile=True, reduced_motion="reduce")
    page = context.new_page()
    errors = []
    page.on("pageerror", lambda error: errors.append(str(error)))
    yield Phone(page, site)
    context.close()
    assert errors == []


@pytest.mark.ci_cases("Lanes", "Interleaving", "DelayMap")
@pytest.mark.parametrize("name", TOUCHABLE)
def test_scrolling_across_a_figure_changes_nothing(phone: Phone, name: str) -> None:
    phone.open(name)
    swipes = 0
    for is_submitted in (False, True):
        if is_submitted:
            phone.submit()
        before = phone.page.evaluate(VALUES), phone.page.locator("svg[role=img]").inner_html()
        sliders = phone.page.locator("input[type=range] >> visible=true").all()
        for target in [*phone.page.locator("[data-on]").all()[:2], *sliders[:1]]:
            assert phone.swipe(target, 12, -90)
            assert (phone.page.evaluate(VALUES), phone.page.locator("svg[role=img]").inner_html()) == before
            swipes += 1
    assert swipes


@pytest.mark.parametrize(
    "name, target, setting",
    [
        ("Lanes", "2", "stumble=3"),
        ("Interleaving", "B", "order=custom moves=B "),
        ("DelayMap", "map", "rate=0.22"),
        ("Locks", "forward", "forward=open"),
    ],
)
def test_tap_changes_a_setting(phone: Phone, name: str, target: str, setting: str) -> None:
    phone.open(name)
    phone.submit()
    phone.tap(f"[data-on='{target}']")
    assert setting in phone.line


def test_finger_drags_the_prediction_sideways(phone: Phone) -> None:
    phone.open("Race")
    assert not phone.swipe(phone.page.locator("[data-on=flag]"), 72, 0)
    assert phone.page.locator("[name=bet]").input_value() == "80"


def test_finger_taps_and_drags_a_slider(phone: Phone) -> None:
    phone.open("Stationary")
    phone.submit()
    phone.tap("[name=tau]")
    assert "tau=10 " in phone.line
    assert not phone.swipe(phone.page.locator("[name=tau]"), 90, 0)
    assert "tau=20 " in phone.line


def test_state_line_moves_the_marker(phone: Phone) -> None:
    phone.open("Race")
    phone.submit()
    phone.paste("Race slow=3 predicted=20")
    assert "prediction: 20%" in phone.page.locator("svg[role=img]").text_content()


def test_only_a_worker_that_exists_can_stall(phone: Phone) -> None:
    phone.open("Lanes")
    menu = phone.page.locator("[name=stumble]")
    phone.paste("Lanes workers=3 stumble=3")
    assert menu.locator("option").all_inner_texts() == ["none", "worker 0", "worker 1", "worker 2"]
    assert "stall" in phone.page.locator("svg[role=img]").text_content()

    phone.paste("Lanes workers=3 stumble=8")  # Earlier releases wrote such lines, in which no worker stalled.
    assert menu.locator("option:checked").inner_text() == "none"
    assert "stumble=8" not in phone.line

    phone.paste("Lanes workers=3 stumble=3")
    phone.page.locator("[name=workers]").fill("2")
    assert menu.locator("option:checked").inner_text() == "none"
    assert "stall" not in phone.page.locator("svg[role=img]").text_content()
    phone.page.locator("[name=workers]").fill("8")
    assert menu.locator("option").count() == 9


def test_question_is_shown_only_with_its_settings(phone: Phone) -> None:
    phone.open("ClaimSweep")
    question = phone.page.locator(".question")
    asked = question.inner_text()
    phone.submit()
    phone.page.locator("[name=claim]").select_option(index=1)
    assert "PD-ASGD" in asked
    assert "PD-ASGD" not in question.inner_text()
    phone.page.get_by_role("button", name="Reset").click()
    assert question.inner_text() == asked


def test_controls_agree_with_the_plot_after_back(phone: Phone) -> None:
    phone.open("Stationary")
    initial = phone.page.evaluate(VALUES)
    phone.page.locator("[name=bet]").fill("6")
    phone.submit()
    phone.page.locator("[name=tau]").fill("3")
    phone.paste("Stationary tau=5")
    phone.open("Race")
    phone.page.go_back()
    phone.page.evaluate("() => new Promise(done => setTimeout(done))")  # Values are restored in a task after loading.
    assert phone.page.evaluate(VALUES) == initial


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_shadow_marks_each_side_on_which_wide_content_continues(phone: Phone, scheme: str) -> None:
    def find_shadows(box: Any) -> list[bool]:
        row = Image.open(io.BytesIO(box.screenshot())).convert("L")
        y = row.height - 7  # In the padding below the text.
        return [abs(row.getpixel((x, y)) - row.getpixel((row.width // 2, y))) > 40 for x in (3, row.width - 4)]

    phone.page.emulate_media(color_scheme=scheme)
    phone.open("wide")
    for tag in ("table", "pre"):
        wide, narrow = phone.page.locator(tag).all()
        assert find_shadows(narrow) == [False, False]
        assert find_shadows(wide) == [False, True]
        wide.evaluate("box => { box.scrollLeft = box.scrollWidth; }")
        assert find_shadows(wide) == [True, False]
