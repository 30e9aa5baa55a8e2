"""The script and the styles that make the widgets of a `TrainingLab` accessible."""

from .browser import to_function_body

# This script runs whenever the page changes and adds what ipywidgets and JupyterLab lack:
# - A slider gets its label, or that of its text box, as its accessible name.
# - A control keeps the arrow keys, which JupyterLab would use to change cells.
# - A click disables the button at once, because the kernel would queue further clicks. The kernel enables it again.
#   A disabled button loses the focus, which the notebook's shortcuts need, so the figure takes it.
# - The description becomes an ARIA live region. The element must outlive its text, or screen readers stay silent.
# Every figure brings its own copy, because the reader may clear any other cell's output.
PAGE_SCRIPT = f"(() => {{{to_function_body('shortcuts')}}})().shareKeys();"
PAGE_SCRIPT += """
if (!window.minilayupNames) {
  document.addEventListener('click', ({target}) => {
    const button = target.closest?.('.minilayup-figure .minilayup-run');
    if (!button) return;
    const figure = button.closest('.minilayup-figure');
    figure.tabIndex = -1;
    figure.focus({preventScroll: true});
    button.disabled = true;
  });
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
  window.minilayupNames = new MutationObserver(name);
  window.minilayupNames.observe(document.body, {childList: true, subtree: true});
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
</style>"""
