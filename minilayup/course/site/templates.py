"""HTML templates for lesson pages and the lesson index."""

import html
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from ..figures import LayUpTimeline, Living
from .markdown import FORMULA_START, protect_units

GENERATOR_TAG = '<meta name="generator" content="minilayup">'  # Identifies pages that a rebuild may replace.
GLOSSARY_PAGE = "glossary.html"
MANUAL_ID = "manual"  # Of the index's section that says where the manual is.
RANDOM_FIGURE_ID = re.compile(r"minilayup-[0-9a-f]{32}")

ICON = (  # A blue dot.
    "data:image/svg+xml,<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 2 2'>"
    "<circle cx='1' cy='1' r='1' fill='%230072B2'/></svg>"
)

PAGE = """<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>{title}</title>
<meta name="description" content="{description}">
{generator}
<link rel="stylesheet" href="site.css">
{head}<link rel="icon" href="{icon}">
</head>
<body>
<a class="skip" href="#main">Skip to content</a>
{header}<main id="main" tabindex="-1">
{body}
</main>
{footer}</body>
</html>
"""

MATH_HEAD = """<link rel="stylesheet" href="katex/katex.min.css">
<script defer src="katex/katex.min.js"></script>
<script defer src="math.js"></script>
"""

INDEX = """<h1>Asynchronous SGD, step by step</h1>
<p>Many workers train one network, and one of them is slow. Must the others wait for this straggler? In each lesson,
you make a prediction, test it in a figure, and implement the method in PyTorch.</p>
{showcase}<h2 id="lessons">Lessons</h2>
<ol class="lessons">
{lessons}
</ol>
{glossary}<h2 id="notebooks">Run the notebooks</h2>
<p>Each lesson is also a notebook in which you train real networks and get feedback on the exercises.
{download}, and run <code>make lab</code> in its folder. The first start takes a few minutes to install PyTorch.</p>
{hosted}{manual}"""

SHOWCASE = """<section class="showcase">
{figure}
<p>In synchronous training with PyTorch’s DistributedDataParallel (DDP), each step ends when the slowest worker is done.
In LayUp, a worker sends each layer to a peer during the backward pass and continues without waiting. Press Replay, or
change the straggler and the network. The <a href="{lesson}">lesson on LayUp</a> explains how it works and what it
costs.</p>
</section>
"""
SHOWCASE_STATE = "LayUpTimeline slow=4"  # The lesson asks for a prediction about another slowdown.

GLOSSARY_NOTICE = f'<p>The <a href="{GLOSSARY_PAGE}">glossary</a> defines the terms of the course.</p>\n'
MANUAL_NOTICE = f"""<h2 id="{MANUAL_ID}">The manual and the source code</h2>
<p>This site includes neither, so the lessons name their files. Ask the publisher of these pages for a copy of
minilayup. The manual is in its folder <code>docs</code>, and the source code in <code>minilayup</code>.</p>
"""
HOSTED_NOTICE = """<p>To work on a hosted JupyterLab instead, download a notebook from the top of its lesson, and
upload it there. Its first cell installs minilayup, which needs Python 3.15.</p>
"""


@dataclass
class LessonPage:
    """The web page for one lesson notebook.

    Attributes:
        file: The page's file name.
        title: The lesson's title.
        description: The lesson's lead question or first sentence.
        body: The rendered cells as HTML.
        images: The source file of each image, by its relative path on the site.
        links: HTML with links to the notebook, if the site offers it.
        has_timeline: Whether the lesson displays the LayUp timeline, which the index page then shows too.
    """

    file: str
    title: str = ""
    description: str = ""
    body: str = ""
    images: dict[str, Path] = field(default_factory=dict)
    links: str = ""
    has_timeline: bool = False

    @property
    def has_formulas(self) -> bool:
        """True if the page needs KaTeX."""
        return FORMULA_START in self.body


def render_lesson(lesson: LessonPage, previous: LessonPage | None, following: LessonPage | None) -> str:
    """Render a complete lesson page with links to the previous and next lessons."""
    links = _render_link(previous, "prev", "Previous") + _render_link(following, "next", "Next")
    return PAGE.format(
        icon=ICON,
        title=_escape(f"{lesson.title} · minilayup"),
        description=_escape(lesson.description),
        generator=GENERATOR_TAG,
        head=MATH_HEAD if lesson.has_formulas else "",
        header=f'<header><a href="index.html">All lessons</a>{lesson.links}</header>\n',
        body=lesson.body,
        footer=f'<footer><nav aria-label="Lessons">\n{links}</nav></footer>\n',
    )


def render_index(lessons: Sequence[LessonPage], home: str, has_glossary: bool) -> str:
    """Render the site's index page, which lists the lessons and links to the repository URL ``home``, if given."""
    items = "\n".join(
        f'<li><a href="{_escape(lesson.file)}"><b>{_escape(lesson.title)}</b> '
        f"<span>{_escape(lesson.description)}</span></a></li>"
        for lesson in lessons
    )
    if home:
        download = f'Download <a href="{_escape(home)}">minilayup</a>'
    else:
        download = "Ask the publisher of these pages for a copy of minilayup"
    hosted = HOSTED_NOTICE if any(lesson.links for lesson in lessons) else ""
    glossary = GLOSSARY_NOTICE if has_glossary else ""
    manual = "" if home else MANUAL_NOTICE

    showcase = ""
    if lesson := next((lesson for lesson in lessons if lesson.has_timeline), None):
        figure = render_figure(LayUpTimeline(SHOWCASE_STATE), "timeline")
        showcase = SHOWCASE.format(figure=figure, lesson=_escape(lesson.file))

    return PAGE.format(
        icon=ICON,
        title="minilayup",
        description="Interactive lessons on asynchronous SGD: make a prediction, then test it.",
        generator=GENERATOR_TAG,
        head="",
        header="",
        body=INDEX.format(
            showcase=showcase, lessons=items, glossary=glossary, download=download, hosted=hosted, manual=manual
        ),
        footer="",
    )


def render_figure(figure: Living, element_id: str) -> str:
    """Render a browser figure with a fixed element ID, which keeps builds reproducible."""
    return RANDOM_FIGURE_ID.sub(element_id, figure.page()) + "\n"


def _render_link(lesson: LessonPage | None, rel: str, label: str) -> str:
    """Render a navigation link to a neighboring lesson, or nothing if there is no such lesson."""
    if lesson is None:
        return ""
    return f'<a rel="{rel}" href="{_escape(lesson.file)}"><small>{label}</small> {_escape(lesson.title)}</a>\n'


def _escape(text: str) -> str:
    """Escape text for use in HTML content or attribute values, keeping numbers and their units on one line."""
    return html.escape(protect_units(text))
