"""Tests of the static site in a real browser, loaded from disk without a server, kernel or network."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from minilayup.course.site.builder import build

pytestmark = [pytest.mark.browser, pytest.mark.xdist_group("site")]

MEANING = '<details class="meaning"><summary>After your bet</summary>\n\nAll of them wait.\n\n</details>'


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build a site of two lessons, one with a browser figure and one with a chart."""
    folder = tmp_path_factory.mktemp("lessons")
    for name, figure in (("00_alive", "Race"), ("01_chart", "ControlSampler")):
        cells = [
            {"cell_type": "markdown", "source": f"# {name}\n\nWho waits?"},
            {"cell_type": "code", "source": f"figures.{figure}()"},
            {"cell_type": "markdown", "source": MEANING},
            {"cell_type": "code", "source": "x = '" + 300 * "long " + "'"},
        ]
        (folder / f"{name}.ipynb").write_text(json.dumps({"cells": cells}))
    build(folder / "a site", folder)
    return folder / "a site"


@pytest.fixture
def page(chromium: Any) -> Iterator[Any]:
    """Open a narrow page with reduced motion, and fail on any error, warning or network request."""
    context = chromium.new_context(viewport={"width": 320, "height": 600}, reduced_motion="reduce")
    page = context.new_page()
    faults = []
    page.on("pageerror", lambda error: faults.append(str(error)))
    page.on("console", lambda message: faults.append(message.text) if message.type in ("error", "warning") else None)
    page.on(
        "request", lambda request: None if request.url.startswith(("file:", "data:")) else faults.append(request.url)
    )
    yield page
    context.close()
    assert faults == []


def test_prediction_reveals_answer_and_explanation(site: Path, page: Any) -> None:
    page.goto((site / "index.html").as_uri())
    for button, feedback in (
        ("Bet, and let it run", "Your bet for the question was"),
        ("Bet, and see", "Your bet was"),
    ):
        page.locator("ol a, [rel=next]").first.click()
        assert not page.get_by_text("All of them wait.").is_visible()
        page.get_by_role("button", name=button).press("Enter")
        page.get_by_text(feedback).wait_for()
        page.get_by_text("All of them wait.").wait_for()
        assert page.evaluate("document.documentElement.scrollWidth") <= 320, "the page is wider than the window"


def test_first_tab_stop_skips_to_main_content(site: Path, page: Any) -> None:
    page.goto((site / "00_alive.html").as_uri())
    page.keyboard.press("Tab")
    assert page.evaluate("document.activeElement.getBoundingClientRect().left") >= 0
    page.keyboard.press("Enter")
    assert page.evaluate("document.activeElement.id") == "main"
