"""A notebook's Markdown and code as pieces of an HTML page, as safe to show as JupyterLab makes them."""

from __future__ import annotations

import base64
import html
import io
import re
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any

import matplotlib
from markdown_it import MarkdownIt
from markdown_it.rules_inline import StateInline
from markdown_it.token import Token
from matplotlib.font_manager import FontProperties
from matplotlib.mathtext import math_to_image
from pygments import highlight
from pygments.formatters import HtmlFormatter
from pygments.lexers import PythonLexer

from ...runtime.results.plotting import DRAWING, INK
from ..notebook import COMMENT

Link = Callable[[str], str | None]  # where a link or a picture of the notebook lies on the site; None: nowhere

TAGS = """a b blockquote br caption code details div em figcaption figure h2 h3 h4 hr i img kbd li ol p pre s span
strong sub summary sup table tbody td th thead tr u ul""".split()
FORMULA: dict[Any, Any] = {"svg.fonttype": "path", "svg.hashsalt": "minilayup", "savefig.transparent": True}
ATTRIBUTES = ["alt", "class", "colspan", "height", "href", "lang", "open", "scope", "src", "title", "width"]
TAG = re.compile(r"<!--.*?-->|<(/?)([A-Za-z][A-Za-z0-9]*)((?:\s+[\w-]+(?:=\"[^\"]*\")?)*)\s*(/?)>|<", re.DOTALL)
ATTRIBUTE = re.compile(r"([\w-]+)(?:=\"([^\"]*)\")?")
WHOLE = re.compile(r"<(svg|script|style)\b.*?</\1\s*>", re.DOTALL | re.IGNORECASE)
NAME = re.compile(r'<svg\b[^>]*?\saria-label="([^"]*)"')
MATH = re.compile(r"(\$\$?)(?!\s)([^$]+?)(?<!\s)\1(?!\d)")
UNIT = re.compile(r"(?<=\d) (?=(?:%|ms|s|kB|MB|GB)(?!\w))")


def prose(text: str, link: Link) -> tuple[str, list[Token]]:
    """Markdown as HTML, and what it was read as."""
    reader = MarkdownIt("commonmark", {"highlight": _fenced}).enable(["table", "strikethrough"])
    reader.inline.ruler.before("escape", "math", _math)
    reader.add_render_rule("math", lambda _, tokens, k, *__: formula(tokens[k].content))
    for kind in ("html_block", "html_inline"):
        reader.add_render_rule(kind, lambda _, tokens, k, *__: _tags(tokens[k].content, link, reader.validateLink))
    tokens = reader.parse(COMMENT.sub("", text))
    for token, inside in pairwise(tokens):
        if token.type == "heading_open":
            token.attrSet("id", inside.content.replace(" ", "-"))  # the address that Jupyter gives it
    for token in tokens:
        _aim(token.children or [], link)
    return reader.renderer.render(tokens, reader.options, {}), tokens


def displayed(text: str, link: Link) -> str:
    """HTML that a program has made: drawings as pictures, in which no script runs, and the rest as in Markdown."""
    allowed, end, parts = MarkdownIt().validateLink, 0, []
    for found in WHOLE.finditer(text):
        parts += [
            _tags(text[end : found.start()], link, allowed),
            _picture(found[0]) if found[1].lower() == "svg" else "",
        ]
        end = found.end()
    return "".join([*parts, _tags(text[end:], link, allowed)])


def words(token: Token) -> str:
    """What is written in a paragraph or a heading."""
    parts = [" " if part.type.endswith("break") else part.content for part in token.children or [] if part.tag != "img"]
    return re.sub(r"<[^>]*>", "", "".join(parts))


def together(text: str) -> str:
    """The text, in which no line ends between a number and its unit."""
    return UNIT.sub("\N{NO-BREAK SPACE}", text)


def code(text: str) -> str:
    """Python code, coloured."""
    return f"<pre><code>{highlight(text, PythonLexer(), HtmlFormatter(nowrap=True))}</code></pre>\n"


def formula(latex: str) -> str:
    """A formula as a picture in the colour of the text; as it was typed, if matplotlib cannot read it."""
    buffer, points = io.StringIO(), 12.0
    drawn = re.sub(r"\\frac(\w)(\w)", r"\\frac{\1}{\2}", latex)  # matplotlib asks for the braces
    font = FontProperties(size=points, math_fontfamily="stix")
    try:
        with DRAWING, matplotlib.rc_context(FORMULA):
            depth = math_to_image(f"${drawn}$", buffer, prop=font, dpi=72, format="svg", color=INK)
    except ValueError:
        return f"<code>{html.escape(latex)}</code>"
    svg = re.sub(r"<metadata>.*?</metadata>|<!--.*?-->", "", buffer.getvalue(), flags=re.DOTALL)
    svg = re.sub(r"\s+", " ", svg[svg.index("<svg") :]).replace(INK, "currentColor")
    size = re.search(r'width="([\d.]+)pt" height="([\d.]+)pt"', svg)
    assert size is not None
    points /= 1.1  # its letters are smaller than those of the text beside it
    wide, high = (float(length) / points for length in size.groups())
    look = f"max-width:100%;width:{wide:.2f}em;height:{high:.2f}em;vertical-align:{-float(depth) / points:.2f}em"
    name = html.escape(latex, quote=True)
    return svg.replace(size[0], f'role="img" aria-label="{name}" style="{look}"', 1)


def _picture(svg: str) -> str:
    """A drawing in a page as a picture of its own."""
    if "xmlns=" not in svg:
        svg = f'<svg xmlns="http://www.w3.org/2000/svg"{svg[4:]}'
    name, data = NAME.match(svg), base64.b64encode(svg.encode()).decode()
    return f'<img src="data:image/svg+xml;base64,{data}" alt="{html.escape(html.unescape(name[1] if name else ""))}">'


def _fenced(text: str, language: str, _: str) -> str:
    """Code in the middle of a text; a sketch in no language is left to the parser."""
    return code(text) if language in ("py", "python") else ""


def _math(state: StateInline, silent: bool) -> bool:
    found = MATH.match(state.src, state.pos)
    if found is None:
        return False
    if not silent:
        state.push("math", "", 0).content = " ".join(found[2].split())
    state.pos = found.end()
    return True


def _aim(parts: Sequence[Token], link: Link) -> None:
    """Let links and pictures lead to where their files lie on the site; a link that leads nowhere is plain text."""
    nowhere = False
    for part in parts:
        if part.type == "text":
            part.content = together(part.content)
        elif part.type == "image":
            part.attrSet("src", link(str(part.attrGet("src"))) or "")
        elif part.type == "link_open":
            target = link(str(part.attrGet("href")))
            nowhere = target is None
            part.attrs = {} if target is None else {**part.attrs, "href": target}
        if nowhere and part.type in ("link_open", "link_close"):
            part.tag = "span"


def _tags(text: str, link: Link, allowed: Callable[[str], bool]) -> str:
    """HTML in Markdown: what lays out text stays, all else is shown as it was typed."""

    def tag(found: re.Match[str]) -> str:
        if found[0].startswith("<!--"):
            return ""
        if found[2] is None or found[2].lower() not in TAGS:
            return html.escape(found[0], quote=False)
        kept = ""
        for name, value in ATTRIBUTE.findall(found[3]):
            target: str | None = value
            if name in ("href", "src"):
                target = link(html.unescape(value)) if allowed(html.unescape(value)) else None
            if name in ATTRIBUTES and target is not None:
                kept += f' {name}="{html.escape(html.unescape(target))}"' if target else f" {name}"
        return f"<{found[1]}{found[2]}{kept}{found[4]}>"

    return TAG.sub(tag, text)
