"""Tests for rendering Markdown to sanitized HTML."""

import html
import json
import re
import subprocess
from html.parser import HTMLParser
from pathlib import Path

import pytest

from minilayup.course.notebook import source
from minilayup.course.site import builder
from minilayup.course.site.markdown import render_markdown
from minilayup.course.site.sanitizer import ALLOWED_TAGS, sanitize_html

NOTEBOOKS = Path(__file__).parents[3] / "notebooks"


def render(text: str) -> str:
    return render_markdown(text, lambda target: target)[0]


def find_formulas(text: str) -> list[tuple[str, str]]:
    """Return the mode and the LaTeX source of each formula in a Markdown text."""
    matches = re.findall(r'<span class="math (\w+)">(.*?)</span>', render(text), re.DOTALL)
    return [(mode, html.unescape(latex)) for mode, latex in matches]


def test_text_tables_and_allowed_markup_are_kept() -> None:
    rendered = render("""## A title

a < b, <em onclick="x()">so</em> [link](https://example.org/?a=1&b=2)

| 5 $ | 6 $ |
|--:|---|
| 24 %<!-- =lesson01 cnn.share .0% --> | `<b>` |

3. third
""")
    assert '<h2 id="A-title">' in rendered
    assert 'a &lt; b, <em>so</em> <a href="https://example.org/?a=1&amp;b=2">' in rendered
    assert "<th>6 $</th>" in rendered
    assert '<td style="text-align:right">24&nbsp;%</td>' in rendered
    assert "<code>&lt;b&gt;</code>" in rendered
    assert '<ol start="3">' in rendered


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (r"$a_1 * b_2 * c < \{d\}$", [("inline", r"a_1 * b_2 * c < \{d\}")]),
        ("$$\na &= b \\\\\n- c\n$$", [("display", "a &= b \\\\\n- c")]),
        ("Text\n$$\nx\n$$\nand 2$\\times$", [("display", "x"), ("inline", r"\times")]),
        ("* $x$\n\n  $$\n  y\n  $$", [("inline", "x"), ("display", "y")]),
        (
            "| a | b |\n|---|---|\n| $|x|$ | $\\|y\\|$ |",
            [("inline", r"\vert{}x\vert{}"), ("inline", r"\Vert{}y\Vert{}")],
        ),
        ("<details><summary>$a<b$</summary>\n$c>d$\n\n$e$\n\n</details>", [("inline", x) for x in ("a<b", "c>d", "e")]),
        (r"`$y$`, \$x\$ and $5 or $6", []),
        ("<pre>$A/$B</pre>\n\nand <code>$A/$B</code>\n\n```sh\n$A/$B\n```", []),
    ],
)
def test_formulas_reach_the_page_unchanged(text: str, expected: list[tuple[str, str]]) -> None:
    assert find_formulas(text) == expected


class SafetyCheck(HTMLParser):
    """A parser that fails on any element or attribute that could run a script or restyle the page."""

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        assert tag in ALLOWED_TAGS
        for name, value in attrs:
            assert not name.startswith("on")
            assert name not in ("style", "srcdoc", "srcset", "id")
            if name == "href":
                assert not re.match("(javascript|vbscript|data|file):", re.sub(r"[\0- ]", "", value or "").lower())
            if name == "src":
                assert not re.match("javascript:|file:|data:text", value or "")

    def handle_endtag(self, tag: str) -> None:
        assert tag in ALLOWED_TAGS


HOSTILE = [
    "<script>alert(1)</script>",
    "<ScRiPt src=x.js>",
    "<scr<script>ipt>alert(1)</scr</script>ipt>",
    "<img src=x onerror=alert(1)>",
    "<img/src='x'/onerror='alert(1)' srcset='y 2x'>",
    '<img src="data:text/html,x"><img src="file:///x.png">',
    '<a href="javascript:alert(1)">x</a> [y](javascript:alert(1))',
    '<a href=" &#1;Java&#9;Script&colon;alert(1)">x</a>',
    '<a href="da&#10;ta:text/html,x">x</a> <a href="data:image/svg+xml,x">y</a> [z](data:image/png;base64,AA)',
    '<svg onload="alert(1)"><script>alert(1)</script></svg>',
    '<svg aria-label="&quot; onerror=&quot;alert(1)"></svg>',
    "<math><mtext><table><mglyph><style><!--</style><img title='--><img src=x onerror=alert(1)>'>",
    '<noscript><p title="</noscript><img src=x onerror=alert(1)>">',
    '<iframe srcdoc="<script>alert(1)</script>"></iframe><object data=x></object><form action=x><button>',
    '<style>body {}</style><link rel=stylesheet href=x><base href=x><meta http-equiv=refresh content="0;x">',
    '<details open ontoggle=alert(1) id="main"><table><tr><td style="position:fixed">',
    "</main></div></body><!--><script>alert(1)</script>-->",
]


@pytest.mark.parametrize("markup", HOSTILE)
def test_hostile_markup_is_removed(markup: str) -> None:
    contexts = ["{}", "a {} b", "${}$", "$$\n\\text{{{}}}\n$$", "<details><summary>$x$ {} ${}$</summary>", "![{}](x)"]
    for context in contexts:
        SafetyCheck().feed(render(context.format(markup, markup)))
    SafetyCheck().feed(sanitize_html(markup, lambda target: target))


def test_unclosed_elements_do_not_swallow_later_cells() -> None:
    assert render('<div class="notebook"><details>').strip().endswith("</details></div>")


@pytest.mark.slow
@pytest.mark.node
def test_katex_accepts_every_formula_of_the_course() -> None:
    formulas = [
        [path.name, mode, latex]
        for path in sorted(NOTEBOOKS.glob("*.ipynb"))
        for cell in json.loads(path.read_text("utf-8"))["cells"]
        if cell["cell_type"] == "markdown"
        for mode, latex in find_formulas(source(cell))
    ]
    assert formulas
    script = f"""const katex = require({json.dumps(str(builder.FOLDER / "katex" / "katex.min.js"))});
    for (const [name, mode, latex] of {json.dumps(formulas)}) {{
      try {{ katex.renderToString(latex, {{displayMode: mode === "display", strict: "ignore"}}); }}
      catch (error) {{ console.log(name, error.message); }}
    }}"""
    assert subprocess.check_output(["node", "-"], input=script, encoding="utf-8") == ""
