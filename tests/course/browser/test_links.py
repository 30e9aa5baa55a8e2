"""Tests that the links in a student's copy of the lessons lead to the right place in JupyterLab."""

import pytest
from nbformat.v4 import new_markdown_cell

from minilayup.course.bundled import lesson_folder
from tests.course.browser.page import Notebook

pytestmark = [pytest.mark.browser, pytest.mark.xdist_group("site")]

IS_NEAR_TOP = """title => [...document.querySelectorAll('.jp-MarkdownViewer :is(h2, h3, h4)')].some(heading => {
  const {top} = heading.getBoundingClientRect();
  return heading.textContent.startsWith(title) && top > 0 && top < 200;
})"""


def test_link_opens_the_manual_at_its_section(context, lab):
    lesson_folder(lab.notebooks / "student")
    link = new_markdown_cell("[AdamW](reference/docs/benchmarks.md#the-rate-of-adamw)")
    lab.write_notebook("student/link.ipynb", link)
    with Notebook(context, lab, "student/link.ipynb") as notebook:
        notebook.page.get_by_role("link", name="AdamW").click()
        assert notebook.page.wait_for_function(IS_NEAR_TOP, arg="The rate of AdamW")
