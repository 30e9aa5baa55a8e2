"""Tests for rendering Markdown to sanitized HTML."""

from __future__ import annotations

from minilayup.course.site.markdown import render_markdown


def test_markdown_is_sanitized_and_formulas_are_rendered() -> None:
    text = """a < b, <T> and <script>alert(1)</script> <em onclick="x()">so</em> <a href="javascript:x()">l</a>

<script>
alert(2)
</script>

| 5 $ | 6 $ |
|---|---|
| 24 %<!-- =lesson01 cnn.share .0% --> | `<b>` |

$\\eta < 1$ and $\\unheard{x}$
"""
    rendered, _ = render_markdown(text, lambda target: target)
    assert "<script" not in rendered
    assert "onclick" not in rendered
    assert "javascript" not in rendered
    assert "a &lt; b, &lt;T&gt; and &lt;script&gt;alert(1)&lt;/script&gt; <em>so</em>" in rendered
    assert "<th>5 $</th>" in rendered
    assert "<td>24\N{NO-BREAK SPACE}%</td>" in rendered
    assert "<code>&lt;b&gt;</code>" in rendered
    assert 'aria-label="\\eta &lt; 1"' in rendered
    assert "<code>\\unheard{x}</code>" in rendered
