"""The contrast of text against its background."""

from matplotlib.colors import to_rgb


def contrast(color: str, background: str) -> float:
    """Return the WCAG 2 contrast ratio, from 1 to 21, of two colors given as "#rrggbb"."""

    def luminance(text: str) -> float:
        r, g, b = (c / 12.92 if c <= 0.04045 else ((c + 0.055) / 1.055) ** 2.4 for c in to_rgb(text))
        return 0.2126 * r + 0.7152 * g + 0.0722 * b

    lighter, darker = sorted((luminance(color), luminance(background)), reverse=True)
    return (lighter + 0.05) / (darker + 0.05)
