"""Regenerate each lesson's preview image, and write its alt text and the stored numbers into the notebook.

Run ``make figures`` to update notebooks/figures/*.svg and notebooks/*.ipynb. Browser figures require Node.js.
"""

from __future__ import annotations

import html
import re
from pathlib import Path

from node import node

from minilayup.course.figures import FIGURES, LIVING
from minilayup.course.lesson import LESSONS
from minilayup.course.notebook import refresh

NOTEBOOKS = Path(__file__).parents[1] / "notebooks"


def teaser(number: str) -> tuple[str, str]:
    """Return the SVG and alt text of a lesson's preview image, which does not reveal the lesson's answer."""
    if number in LIVING:
        svg = node(LIVING[number].module, "still(figure, data)")
        return svg, html.unescape(re.search('aria-label="([^"]*)"', svg)[1])
    figure = FIGURES[number]()
    figure.set(**figure.teaser)
    return figure.alone(), f"{figure.title}. {figure.text()}"


def main() -> None:
    for number, name in LESSONS.items():
        svg, alt_text = teaser(number)
        (NOTEBOOKS / "figures" / f"{number}_{name}.svg").write_text(svg, encoding="utf-8")
        changed = refresh(NOTEBOOKS / f"{number}_{name}.ipynb", alt=alt_text)
        print(f"{number}: preview saved{', notebook updated' if changed else ''}")


if __name__ == "__main__":
    main()
