"""Text and HTML rendering of tables."""

import pytest

from minilayup.display.table import Table

TABLE = Table("Race", ["method", "seconds to target"], [["SGD", "<1"]], notes=["Note."])


def test_text_aligns_labels_left_and_values_right() -> None:
    assert "SGD" + " " * 20 + "<1" in str(TABLE).splitlines()


@pytest.mark.parametrize(
    "width, body",
    [
        (18, ["        seconds to", "method      target", "------  ----------", "SGD             <1"]),
        (17, ["method", "------", "SGD   "]),
    ],
)
def test_fitted_wraps_headings_and_drops_columns(width: int, body: list[str]) -> None:
    assert TABLE.fitted(width).splitlines() == ["Race", "", *body, "", "Note."]


def test_html_escapes_cells() -> None:
    assert f'<td data-column="{TABLE.columns[1]}">&lt;1</td>' in TABLE._repr_html_()
