"""Rendering of Markdown and code to sanitized HTML. Formulas are only marked; ``math.js`` typesets them with KaTeX."""

import html
import re
from collections.abc import Sequence
from itertools import pairwise

from markdown_it import MarkdownIt
from markdown_it.token import Token
from mdit_py_plugins.dollarmath import dollarmath_plugin
from pygments import highlight
from pygments.formatters import HtmlFormatter
from pygments.lexers import PythonLexer

from ..notebook import COMMENT
from .sanitizer import LinkResolver, sanitize

FORMULA_START = '<span class="math '
FORMULA_MODES = {"math_inline": "inline", "math_inline_double": "display", "math_block": "display"}  # By token type.
SPACE_BEFORE_UNIT = re.compile(r"(?<=\d) (?=(?:%|ms|s|kB|MB|GB)(?!\w))")


def render_markdown(text: str, resolve: LinkResolver) -> tuple[str, list[Token]]:
    """Render Markdown and return the sanitized HTML together with the parsed tokens."""
    parser = MarkdownIt("commonmark", {"highlight": _highlight_fence}).enable(["table", "strikethrough"])
    _enable_formulas(parser)
    parser.add_render_rule("html_block", _render_html_block)

    tokens = parser.parse(_protect_table_formulas(COMMENT.sub("", text), parser))
    for opening, token in pairwise(tokens):  # Text always follows the tag that opens its block.
        if opening.type == "heading_open":
            opening.attrSet("id", token.content.replace(" ", "-"))  # The same anchor as in Jupyter.
        _restore_dollars_in_code(token)
        for child in token.children or []:
            if child.type == "text":
                child.content = protect_units(child.content)
    return sanitize(parser.renderer.render(tokens, parser.options, {}), resolve), tokens


def extract_text(token: Token) -> str:
    """Return the plain text of a Markdown paragraph or heading, without images and HTML tags."""
    children = [child for child in token.children or [] if child.type not in ("image", "html_inline")]
    return "".join(" " if child.type.endswith("break") else child.content for child in children)


def protect_units(text: str) -> str:
    """Replace the space between a number and its unit with a non-breaking space."""
    return SPACE_BEFORE_UNIT.sub("\N{NO-BREAK SPACE}", text)


def render_code(text: str) -> str:
    """Render Python code as HTML with syntax highlighting."""
    return f"<pre><code>{highlight(text, PythonLexer(), HtmlFormatter(nowrap=True))}</code></pre>\n"


def _highlight_fence(text: str, language: str, _: str) -> str:
    """Highlight a fenced Python block. For other blocks, return "" so that markdown-it renders them plainly."""
    return render_code(text) if language in ("py", "python") else ""


def _enable_formulas(parser: MarkdownIt) -> None:
    """Make a parser recognize ``$...$`` and ``$$...$$``, but not prices such as "$5 or $6"."""
    parser.use(dollarmath_plugin, allow_labels=False, allow_space=False, double_inline=True)
    for token_type in FORMULA_MODES:
        parser.add_render_rule(token_type, _render_formula)


def _render_formula(renderer: object, tokens: Sequence[Token], index: int, *_: object) -> str:
    """Mark LaTeX as an "inline" or "display" formula for ``math.js`` to typeset."""
    token = tokens[index]
    return f'{FORMULA_START}{FORMULA_MODES[token.type]}">{html.escape(token.content.strip())}</span>'


def _render_html_block(renderer: object, tokens: Sequence[Token], index: int, *_: object) -> str:
    """Render raw HTML such as ``<summary>``, in which Jupyter recognizes formulas, but no other Markdown."""
    content = tokens[index].content
    if "$" not in content:
        return content

    parser = MarkdownIt("zero", {"html": True}).enable(["html_inline", "entity"])
    _enable_formulas(parser)
    inline_tokens = parser.parseInline(content)
    _restore_dollars_in_code(inline_tokens[0])
    return str(parser.renderer.render(inline_tokens, parser.options, {}))


def _restore_dollars_in_code(inline: Token) -> None:
    """Turn the formulas within raw ``<code>`` and ``<pre>`` elements back into text, in place."""
    depth = 0
    for token in inline.children or []:
        if token.type == "html_inline":
            depth += token.content.startswith(("<code", "<pre")) - token.content.startswith(("</code", "</pre"))
        elif depth > 0 and token.type in FORMULA_MODES:
            token.type = "text"
            token.content = token.markup + token.content + token.markup


def _protect_table_formulas(text: str, parser: MarkdownIt) -> str:
    """Spell out the vertical bars in a table's formulas, where they would end a cell or lose their backslash."""
    lines = re.split(r"\r\n?|\n", text)
    rows = [token.map[0] for token in parser.parse(text) if token.type == "tr_open" and token.map]
    for row in rows:
        for token in parser.parseInline(lines[row])[0].children or []:
            if token.type in FORMULA_MODES:
                spelled = token.content.replace(r"\|", r"\Vert{}").replace("|", r"\vert{}")
                lines[row] = lines[row].replace(f"${token.content}$", f"${spelled}$")
    return "\n".join(lines)
