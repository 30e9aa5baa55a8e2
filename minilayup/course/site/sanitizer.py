"""Sanitization of the HTML in notebooks with nh3. As in JupyterLab, scripts, styles and event handlers are removed."""

import base64
import html
import re
from collections.abc import Callable

import nh3

# Maps a link or image target in a notebook to its URL on the site, or to None if it has none.
LinkResolver = Callable[[str], str | None]

HEADINGS = {f"h{level}" for level in range(1, 7)}
ALLOWED_TAGS = HEADINGS | set(
    """a b blockquote br caption code details div em figcaption figure hr i img ins kbd li ol p pre s span strong
    sub summary sup table tbody td th thead tr u ul""".split()
)
ALLOWED_ATTRIBUTES = {
    "*": {"class", "lang", "title"},
    "a": {"href"},
    "details": {"open"},
    "img": {"alt", "height", "src", "width"},
    "ol": {"start"},
    "td": {"colspan", "rowspan", "style"},
    "th": {"colspan", "rowspan", "scope", "style"},
    **{heading: {"id"} for heading in HEADINGS},
}
ALLOWED_STYLES = {f"text-align:{side}" for side in ("left", "center", "right")}  # The alignment of table columns.
ALLOWED_SCHEMES = {"http", "https", "mailto", "data"}

# These only find plots in order to preserve them. nh3 removes any SVG that they miss.
SVG = re.compile(r"<svg\b.*?</svg\s*>", re.DOTALL)
SVG_LABEL = re.compile(r'<svg\b[^>]*?\saria-label="([^"]*)"')


def sanitize(markup: str, resolve: LinkResolver) -> str:
    """Return HTML with only the allowed tags, attributes and URL schemes, with balanced tags and resolved URLs."""
    errors: list[Exception] = []

    def filter_attribute(tag: str, name: str, value: str) -> str | None:
        if name == "style":
            return value if value in ALLOWED_STYLES else None
        if name not in ("href", "src"):
            return value

        url = "".join(character for character in value.lower() if character > " ")  # Browsers skip such characters.
        if url.startswith("data:"):
            return value if tag == "img" and url.startswith("data:image/") else None
        try:
            return resolve(value)
        except Exception as error:  # nh3 would ignore the exception and keep the attribute.
            errors.append(error)
            return None

    cleaned = nh3.clean(
        markup,
        tags=ALLOWED_TAGS,
        attributes=ALLOWED_ATTRIBUTES,
        attribute_filter=filter_attribute,
        url_schemes=ALLOWED_SCHEMES,
        link_rel=None,
    )
    if errors:
        raise errors[0]
    return cleaned


def sanitize_html(markup: str, resolve: LinkResolver) -> str:
    """Sanitize a cell's HTML output. Its SVGs become images, in which scripts cannot run."""
    return sanitize(SVG.sub(lambda match: _embed_svg(match[0]), markup), resolve)


def _embed_svg(svg: str) -> str:
    """Convert an inline SVG to an ``<img>`` element with a data URL."""
    if "xmlns=" not in svg:
        svg = f'<svg xmlns="http://www.w3.org/2000/svg"{svg[4:]}'
    label = SVG_LABEL.match(svg)
    alt = html.escape(html.unescape(label[1])) if label else ""
    data = base64.b64encode(svg.encode()).decode()
    return f'<img src="data:image/svg+xml;base64,{data}" alt="{alt}">'
