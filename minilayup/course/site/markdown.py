"""Rendering of Markdown, code and formulas to HTML. As in JupyterLab, embedded HTML is sanitized."""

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

from ...runtime.results.plotting import DRAW_LOCK, INK
from ..notebook import COMMENT

# Maps a link or image target in a notebook to its URL on the site, or to None if it has none.
LinkResolver = Callable[[str], str | None]

ALLOWED_TAGS = """a b blockquote br caption code details div em figcaption figure h2 h3 h4 hr i img kbd li ol p pre s
span strong sub summary sup table tbody td th thead tr u ul""".split()
ALLOWED_ATTRIBUTES = ["alt", "class", "colspan", "height", "href", "lang", "open", "scope", "src", "title", "width"]
FORMULA_STYLE: dict[Any, Any] = {"svg.fonttype": "path", "svg.hashsalt": "minilayup", "savefig.transparent": True}
FORMULA_POINTS = 12.0

TAG = re.compile(r"<!--.*?-->|<(/?)([A-Za-z][A-Za-z0-9]*)((?:\s+[\w-]+(?:=\"[^\"]*\")?)*)\s*(/?)>|<", re.DOTALL)
ATTRIBUTE = re.compile(r"([\w-]+)(?:=\"([^\"]*)\")?")
ACTIVE_ELEMENT = re.compile(r"<(?P<tag>svg|script|style)\b.*?</\1\s*>", re.DOTALL | re.IGNORECASE)
SVG_LABEL = re.compile(r'<svg\b[^>]*?\saria-label="([^"]*)"')
MATH = re.compile(r"(\$\$?)(?!\s)(?P<latex>[^$]+?)(?<!\s)\1(?!\d)")
SPACE_BEFORE_UNIT = re.compile(r"(?<=\d) (?=(?:%|ms|s|kB|MB|GB)(?!\w))")


def render_markdown(text: str, resolve: LinkResolver) -> tuple[str, list[Token]]:
    """Render Markdown and return the sanitized HTML together with the parsed tokens."""
    parser = MarkdownIt("commonmark", {"highlight": _highlight_fence}).enable(["table", "strikethrough"])

    def render_math(renderer: object, tokens: Sequence[Token], index: int, *_: object) -> str:
        return render_formula(tokens[index].content)

    def render_html(renderer: object, tokens: Sequence[Token], index: int, *_: object) -> str:
        return _sanitize_tags(tokens[index].content, resolve, parser.validateLink)

    parser.inline.ruler.before("escape", "math", _parse_math)
    parser.add_render_rule("math", render_math)
    parser.add_render_rule("html_block", render_html)
    parser.add_render_rule("html_inline", render_html)

    tokens = parser.parse(COMMENT.sub("", text))
    for token, heading in pairwise(tokens):
        if token.type == "heading_open":
            token.attrSet("id", heading.content.replace(" ", "-"))  # The same anchor as in Jupyter.
    for token in tokens:
        _rewrite_inline(token.children or [], resolve)
    return parser.renderer.render(tokens, parser.options, {}), tokens


def sanitize_html(text: str, resolve: LinkResolver) -> str:
    """Sanitize a cell's HTML output: drop scripts and styles, and turn SVGs into images, where scripts cannot run."""
    is_safe_url = MarkdownIt().validateLink
    parts = []
    position = 0
    for match in ACTIVE_ELEMENT.finditer(text):
        parts.append(_sanitize_tags(text[position : match.start()], resolve, is_safe_url))
        if match["tag"].lower() == "svg":
            parts.append(_embed_svg(match[0]))
        position = match.end()
    parts.append(_sanitize_tags(text[position:], resolve, is_safe_url))
    return "".join(parts)


def extract_text(token: Token) -> str:
    """Return the plain text of a Markdown paragraph or heading, without images and HTML tags."""
    children = [child for child in token.children or [] if child.tag != "img"]
    text = "".join(" " if child.type.endswith("break") else child.content for child in children)
    return re.sub(r"<[^>]*>", "", text)


def protect_units(text: str) -> str:
    """Replace the space between a number and its unit with a non-breaking space."""
    return SPACE_BEFORE_UNIT.sub("\N{NO-BREAK SPACE}", text)


def render_code(text: str) -> str:
    """Render Python code as HTML with syntax highlighting."""
    return f"<pre><code>{highlight(text, PythonLexer(), HtmlFormatter(nowrap=True))}</code></pre>\n"


def render_formula(latex: str) -> str:
    """Render LaTeX as an inline SVG in the text color, or as source code if Matplotlib cannot parse it."""
    buffer = io.StringIO()
    mathtext = re.sub(r"\\frac(\w)(\w)", r"\\frac{\1}{\2}", latex)  # Matplotlib requires the braces.
    font = FontProperties(size=FORMULA_POINTS, math_fontfamily="stix")
    try:
        with DRAW_LOCK, matplotlib.rc_context(FORMULA_STYLE):
            depth = math_to_image(f"${mathtext}$", buffer, prop=font, dpi=72, format="svg", color=INK)
    except ValueError:
        return f"<code>{html.escape(latex)}</code>"

    svg = re.sub(r"<metadata>.*?</metadata>|<!--.*?-->", "", buffer.getvalue(), flags=re.DOTALL)
    svg = re.sub(r"\s+", " ", svg[svg.index("<svg") :]).replace(INK, "currentColor")
    size = re.search(r'width="([\d.]+)pt" height="([\d.]+)pt"', svg)
    assert size is not None

    points_per_em = FORMULA_POINTS / 1.1  # Enlarge the math font, whose glyphs are smaller than the body text's.
    width, height = (float(length) / points_per_em for length in size.groups())
    offset = -float(depth) / points_per_em
    style = f"max-width:100%;width:{width:.2f}em;height:{height:.2f}em;vertical-align:{offset:.2f}em"
    return svg.replace(size[0], f'role="img" aria-label="{html.escape(latex)}" style="{style}"', 1)


def _embed_svg(svg: str) -> str:
    """Convert an inline SVG to an ``<img>`` element with a data URL."""
    if "xmlns=" not in svg:
        svg = f'<svg xmlns="http://www.w3.org/2000/svg"{svg[4:]}'
    label = SVG_LABEL.match(svg)
    alt = html.escape(html.unescape(label[1])) if label else ""
    data = base64.b64encode(svg.encode()).decode()
    return f'<img src="data:image/svg+xml;base64,{data}" alt="{alt}">'


def _highlight_fence(text: str, language: str, _: str) -> str:
    """Highlight a fenced Python block. For other blocks, return "" so that markdown-it renders them plainly."""
    return render_code(text) if language in ("py", "python") else ""


def _parse_math(state: StateInline, silent: bool) -> bool:
    """Consume a ``$...$`` or ``$$...$$`` formula at the parser's position, and return whether there was one."""
    match = MATH.match(state.src, state.pos)
    if match is None:
        return False
    if not silent:
        state.push("math", "", 0).content = " ".join(match["latex"].split())
    state.pos = match.end()
    return True


def _rewrite_inline(tokens: Sequence[Token], resolve: LinkResolver) -> None:
    """Resolve link and image URLs in place and keep units on their number's line. Dead links become plain text."""
    is_dead_link = False
    for token in tokens:
        if token.type == "text":
            token.content = protect_units(token.content)
        elif token.type == "image":
            token.attrSet("src", resolve(str(token.attrGet("src"))) or "")
        elif token.type == "link_open":
            target = resolve(str(token.attrGet("href")))
            is_dead_link = target is None
            token.attrs = {} if target is None else {**token.attrs, "href": target}

        if is_dead_link and token.type in ("link_open", "link_close"):
            token.tag = "span"


def _sanitize_tags(text: str, resolve: LinkResolver, is_safe_url: Callable[[str], bool]) -> str:
    """Keep allowed HTML tags with their allowed attributes, remove comments and escape all other tags."""

    def sanitize(match: re.Match[str]) -> str:
        if match[0].startswith("<!--"):
            return ""
        leading_slash, tag, attributes, trailing_slash = match.groups()
        if tag is None or tag.lower() not in ALLOWED_TAGS:
            return html.escape(match[0], quote=False)

        allowed = ""
        for name, raw_value in ATTRIBUTE.findall(attributes):
            value: str | None = raw_value
            if name in ("href", "src"):
                url = html.unescape(raw_value)
                value = resolve(url) if is_safe_url(url) else None
            if name in ALLOWED_ATTRIBUTES and value is not None:
                allowed += f' {name}="{html.escape(html.unescape(value))}"' if value else f" {name}"
        return f"<{leading_slash}{tag}{allowed}{trailing_slash}>"

    return TAG.sub(sanitize, text)
