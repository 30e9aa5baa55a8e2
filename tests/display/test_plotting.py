"""Rendering of plots as SVG."""

from xml.etree import ElementTree

from minilayup.display import plotting


def test_svg_is_labeled_and_uses_the_page_text_color() -> None:
    figure = plotting.canvas(width=2, height=2)
    figure.text(0.5, 0.5, "loss", color=plotting.INK)
    svg = plotting.render(figure, 'The "loss"')

    root = ElementTree.fromstring(svg)
    assert root.get("aria-label") == 'The "loss"'
    assert root.get("viewBox") == "0 0 144 144"
    assert "currentColor" in svg
    assert "currentColor" not in plotting.to_standalone(svg)
