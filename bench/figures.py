"""Draw each lesson's static picture anew, and write its alt text and the stored numbers into the notebooks.

`make figures`, or python bench/figures.py: writes notebooks/figures/*.svg and notebooks/*.ipynb.  It needs Node.js, in
which the living figures draw themselves.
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
    """The picture above a lesson, which does not answer its question: (SVG, what it shows, in words)."""
    if number in LIVING:
        svg = node(LIVING[number].module, "still(figure, data)")
        return svg, html.unescape(re.search('aria-label="([^"]*)"', svg)[1])
    figure = FIGURES[number]()
    figure.set(**figure.teaser)
    return figure.alone(), f"{figure.title}. {figure.text()}"


def main() -> None:
    for number, name in LESSONS.items():
        svg, words = teaser(number)
        (NOTEBOOKS / "figures" / f"{number}_{name}.svg").write_text(svg, encoding="utf-8")
        changed = refresh(NOTEBOOKS / f"{number}_{name}.ipynb", alt=words)
        print(f"{number}: picture drawn{', notebook changed' * changed}")


if __name__ == "__main__":
    main()
