"""The script and the styles that make the widgets of a `TrainingLab` accessible."""

import html
import json
from collections.abc import Iterable
from typing import Any

from .browser import to_function_body

# This script runs whenever the page changes and adds what ipywidgets and JupyterLab lack:
# - A slider gets its label, or that of its text box, as its accessible name.
# - A control keeps the arrow keys, which JupyterLab would use to change cells.
# - A click disables the button at once, because the kernel would queue further clicks. The kernel enables it again.
# - A selection slider's readout can be edited, but ipywidgets ignores the text. Here, it selects the option with that
#   label or the nearest number, and then shows the selected option, as the readouts of other sliders do.
# - The description becomes an ARIA live region. The element must outlive its text, or screen readers stay silent.
# Every figure brings its own copy, because the reader may clear any other cell's output.
PAGE_SCRIPT = f"(() => {{{to_function_body('shortcuts')}}})().shareKeys();"
PAGE_SCRIPT += """
if (!window.minilayupWidgets) {
  document.addEventListener('click', ({target}) => {
    const button = target.closest?.('.minilayup-figure .minilayup-run');
    if (button) button.disabled = true;
  });
  const select = event => {
    const control = event.target.closest?.('.widget-readout')?.closest('.minilayup-slider');
    const listed = control?.closest('.minilayup-figure').querySelector('[data-labels]').dataset.labels;
    const labels = listed && JSON.parse(listed)[[...control.parentElement.children].indexOf(control)];
    if (!labels) return;
    event.preventDefault();
    const text = event.target.textContent.trim(), slider = control.querySelector('.noUi-target').noUiSlider;
    const distances = labels.map(label => (label === text ? -1 : Math.abs(Number(text || NaN) - Number(label))));
    const nearest = distances.indexOf(Math.min(...distances.filter(Number.isFinite)));
    slider.set(nearest < 0 ? slider.get() : nearest);
  };
  document.addEventListener('focusout', select);
  document.addEventListener('keydown', event => event.key === 'Enter' && select(event), {capture: true});
  const name = () => {
    document.querySelectorAll('.minilayup-slider').forEach(slider => {
      const label = slider.querySelector('label')?.textContent
        || slider.parentElement?.querySelector('label')?.textContent;
      slider.querySelector('[role=slider]')?.setAttribute('aria-label', label + ', slider');
      slider.querySelector('.widget-readout')?.setAttribute('role', 'textbox');
      slider.querySelector('.widget-readout')?.setAttribute('aria-label', label);
    });
    document.querySelectorAll('.minilayup-words .widget-html-content').forEach(words => {
      words.setAttribute('role', 'status');
      words.setAttribute('aria-live', 'polite');
    });
  };
  name();
  window.minilayupWidgets = new MutationObserver(name);
  window.minilayupWidgets.observe(document.body, {childList: true, subtree: true});
}
"""

# Wrap labels and controls so that nothing is clipped in a narrow window or at 400% zoom.
WRAP = {"display": "flex", "flex_flow": "row wrap", "align_items": "center", "grid_gap": "0 1.5rem"}
NARROW_STYLE = """<style>
.minilayup-figure .widget-inline-hbox {
  flex-wrap: wrap; flex-shrink: 1; height: auto; max-width: calc(100% - 2 * var(--jp-widgets-margin));
}
.minilayup-figure .widget-label { white-space: normal; height: auto; }
.minilayup-figure .widget-inline-hbox > * { flex-basis: auto; max-width: 100%; min-width: 0; }
.minilayup-figure .widget-inline-hbox > .slider-container { min-width: 6em; }
.minilayup-figure .widget-html-content { overflow-wrap: anywhere; }
.minilayup-figure img { max-width: 100%; }
.minilayup-figure:focus { outline: none; }
</style>"""


def list_labels(controls: Iterable[Any]) -> str:
    """Return hidden HTML that tells `PAGE_SCRIPT` the labels of each control's options, if it has any."""
    labels = [control.get_state().get("_options_labels") for control in controls]
    return f'<span hidden data-labels="{html.escape(json.dumps(labels))}"></span>'
