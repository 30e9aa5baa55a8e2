"""Tests that the committed lessons can be read without running them. Run ``make figures`` if one fails."""

import html
import json
import re

import node
import pytest
from outputs import SOURCE_KEY, STEP, hash_source, is_stored

from minilayup.course import figures
from minilayup.course.notebook import source
from tests.course.lessons.lessons import NOTEBOOKS, read_cells

pytestmark = pytest.mark.parametrize("path", NOTEBOOKS, ids=lambda path: path.stem)

WRAPS_BETWEEN_WORDS = '<pre style="white-space:pre-wrap;word-break:normal">'  # JupyterLab's default is break-all.


def read_code(path):
    return [cell for cell in json.loads(path.read_text("utf-8"))["cells"] if cell["cell_type"] == "code"]


def test_only_repeatable_cells_have_outputs_and_these_come_from_their_source(path):
    for cell in read_code(path):
        if not is_stored(cell):
            assert not cell["outputs"], cell["id"]
            continue
        assert cell["metadata"][SOURCE_KEY] == hash_source(cell), cell["id"]
        assert cell["outputs"] or not re.search(r"print\(|figures\.|Timeline\(", source(cell)), cell["id"]


def test_outputs_are_small_static_and_free_of_machine_details(path):
    assert path.stat().st_size < 500_000
    outputs = [output for cell in read_code(path) for output in cell["outputs"]]
    kinds = {kind for output in outputs for kind in output.get("data", ())}
    assert kinds <= {"text/plain", "text/html", "image/png"}
    text, images = re.subn(r"iVBOR[\w+/=]+", "", json.dumps(outputs))
    assert images
    text = text.replace(json.dumps(WRAPS_BETWEEN_WORDS)[1:-1], "")
    assert not re.search(r"<script|<style|<svg|style=|stderr|CPU cores|\b0x|[ \"']/\w+/", text)


def test_listings_show_the_current_source(path, tmp_path):
    cells, namespace = read_cells(path.name[:2]), {}
    exec(cells["setup"], namespace)
    if path.name.startswith("02"):  # Its listing compares with a function of the notebook, whose source needs a file.
        file = tmp_path / "cell.py"
        file.write_text(cells["library"].partition("\n\n\n")[0])
        exec(compile(file.read_text(), file, "exec"), namespace)
    for cell in read_code(path):
        if "Listing(" in source(cell):
            (output,) = cell["outputs"]
            assert WRAPS_BETWEEN_WORDS in output["data"]["text/html"][0]
            shown = html.unescape(re.sub("<[^>]*>", "", "".join(output["data"]["text/html"])))
            assert shown == "".join(output["data"]["text/plain"]) == repr(eval(source(cell), namespace)), cell["id"]


@pytest.mark.sampled
@pytest.mark.node
def test_figures_ask_their_question_before_the_collapsed_result(path):
    for cell in read_code(path):
        if match := re.fullmatch(r"figures\.(\w+)\(\)", source(cell)):
            visible, _, collapsed = "".join(cell["outputs"][0]["data"]["text/html"]).partition("<details>")
            assert node.node(getattr(figures, match[1]).module, "figure.bet.question") in html.unescape(visible)
            assert "<img" not in visible
            assert "<img" in collapsed


def test_widget_stores_a_collapsed_plot_of_all_steps(path):
    for cell in read_code(path):
        if cell["id"] == "widget":
            (output,) = cell["outputs"]
            alt = re.search('<details>.* alt="([^"]*)"', "".join(output["data"]["text/html"]))[1]
            assert alt.count(", lr ") == 1 + len(STEP.findall(read_cells(path.name[:2])["widget-answer"]))
