"""What stands around a lesson on the site: the page, the list of lessons, and a chart's question with its answer."""

from __future__ import annotations

import html
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from ..figures import Figure
from ..figures.browser import plain
from ..figures.controls import Number
from .markdown import together

MADE = '<meta name="generator" content="minilayup">'  # in each page, so that a later site knows an earlier one

ICON = (  # a dot
    "data:image/svg+xml,<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 2 2'>"
    "<circle cx='1' cy='1' r='1' fill='%230072B2'/></svg>"
)

PAGE = """<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>{title}</title>
<meta name="description" content="{about}">
{made}
<link rel="stylesheet" href="site.css">
<link rel="icon" href="{icon}">
</head>
<body>
<a class="skip" href="#main">Skip to the text</a>
{before}<main id="main" tabindex="-1">
{body}
</main>
{after}</body>
</html>
"""

FRONT = """<h1>Many workers train one network. One of them is slow.</h1>
<p>Must the others wait for it? And what happens if they don’t? In each lesson you bet on the answer first. Then you see
what happens.</p>
<ol class="lessons">
{lessons}
</ol>
<h2 id="notebooks">Train for yourself</h2>
<p>Each lesson is also a notebook. There you train real networks, and a check answers you in words when you have
tried an exercise. {get}, and type <code>make lab</code> in it. The first time takes minutes: PyTorch is large.</p>
"""

BET = (
    f"<script>\n{plain('meaning')}"
    + """
for (const chart of document.querySelectorAll(".chart")) {
  const form = chart.querySelector("form"), fold = chart.querySelector("details"), bet = form.elements.bet;
  const worded = () => bet.value + form.dataset.unit;
  const follow = () => { if (form.elements.shown) form.elements.shown.value = worded(); };
  form.hidden = false;
  form.addEventListener("input", follow);
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    chart.querySelector(".bet").textContent = `Your bet was ${worded()}. `;
    fold.open = true;
  });
  fold.addEventListener("toggle", () => { // the text beside the figure opens with it
    if (fold.open) openMeaning(chart);
  });
  follow();
}
</script>
"""
)


@dataclass
class Lesson:
    """A notebook as a page.

    about: its question, or how it begins.  pictures: the files that it shows, by the names that the page has for them.
    """

    file: str
    title: str = ""
    about: str = ""
    body: str = ""
    pictures: dict[str, Path] = field(default_factory=dict)


def page(lesson: Lesson, before: Lesson | None, after: Lesson | None) -> str:
    """A lesson's page, with the ways to its neighbours."""
    ways = [("prev", "Before", before), ("next", "Next", after)]
    links = "".join(
        f'<a rel="{rel}" href="{_safe(one.file)}"><small>{word}</small> {_safe(one.title)}</a>\n'
        for rel, word, one in ways
        if one is not None
    )
    return PAGE.format(
        icon=ICON,
        title=_safe(f"{lesson.title} · minilayup"),
        about=_safe(lesson.about),
        made=MADE,
        before='<header><a href="index.html">All lessons</a></header>\n',
        body=lesson.body + BET * ('class="chart"' in lesson.body),
        after=f'<footer><nav aria-label="Lessons">\n{links}</nav></footer>\n',
    )


def front(lessons: Sequence[Lesson], home: str) -> str:
    """The first page: the lessons, each with its question."""
    rows = "\n".join(
        f'<li><a href="{_safe(one.file)}"><b>{_safe(one.title)}</b> <span>{_safe(one.about)}</span></a></li>'
        for one in lessons
    )
    get = "Ask whoever gave you these pages for the folder of minilayup"
    if home:
        get = f'Copy the folder of <a href="{_safe(home)}">minilayup</a> to your computer'
    about = "Asynchronous SGD, to be played with: lessons that ask first."
    body = FRONT.format(lessons=rows, get=get)
    return PAGE.format(icon=ICON, title="minilayup", about=about, made=MADE, before="", body=body, after="")


def chart(figure: Figure, still: str = "") -> str:
    """A figure that needs a kernel to move: its question, and in a fold the answer and its picture.

    Args:
        still: a picture that does not give the answer, shown until the fold is opened.
    """
    asked, answer = figure.prediction, figure.prediction.answer
    figure.set(**asked.settings)
    figure.told = True
    if isinstance(answer, Number):
        field = (
            f'<input type="range" name="bet" min="{answer.low}" max="{answer.high}" step="{answer.step}" '
            f'value="{answer.value}"> <output name="shown"></output>'
        )
        unit = f" {answer.unit}" if answer.unit else ""
    else:
        options = "".join(
            f"<option{' selected' * (option == answer.value)}>{_safe(option)}</option>" for option in answer.options
        )
        field, unit = f'<select name="bet">{options}</select>', ""
    return f"""<section class="chart" aria-label="{_safe(figure.title)}">
<p>{_safe(asked.question)}</p>
<form data-unit="{_safe(unit)}" hidden><label>{_safe(answer.label)} {field}</label> <button>Bet, and see</button></form>
<details><summary>The answer</summary>
<p><span class="bet"></span>It is {_safe(figure.answer())}.</p>
<figure>{figure.svg()}<figcaption>{_safe(figure.text())}</figcaption></figure>
</details>
{still}</section>
"""


def _safe(text: str) -> str:
    """A text between tags or quotation marks."""
    return html.escape(together(text), quote=True)
