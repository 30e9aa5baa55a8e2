// Shift+Enter goes on to the next cell without erasing the reader's work.
//
// Using a figure selects its cell, so JupyterLab would run that cell again and replace the figure with a new one.

const ARROW_DOWN = { key: "ArrowDown", code: "ArrowDown", keyCode: 40, bubbles: true, cancelable: true };

/** Keep the figures of a cell when the reader presses Shift+Enter outside its editor. */
export function keepWorkOnAdvance() {
  if (window.minilayupKeepsWork) return;
  window.minilayupKeepsWork = true;
  window.addEventListener("keydown", advance, { capture: true });
}

function advance(event) {
  const { key, target, shiftKey, ctrlKey, metaKey, altKey } = event;
  if (key !== "Enter" || !shiftKey || ctrlKey || metaKey || altKey) return;
  if (event.defaultPrevented) return; // shortcuts.js has passed the key on to the cell, as another event.
  // A reader who has edited the cell, or has selected several, means to run it.
  const cell = target.closest?.(".jp-Notebook")?.querySelector(".jp-mod-active:not(.jp-mod-dirty, .jp-mod-multiSelected)");
  if (!cell || target.closest(".jp-InputArea-editor")) return;

  // saved.py hides a widget unless its cell has run in this page and this kernel, so a visible one needs no second run.
  if ([...cell.querySelectorAll(".minilayup-figure")].some((widget) => getComputedStyle(widget).display !== "none")) {
    event.preventDefault();
    event.stopImmediatePropagation();
    cell.focus({ preventScroll: true }); // Leaving a control applies what was typed.
    for (const type of ["keydown", "keyup"]) cell.dispatchEvent(new KeyboardEvent(type, ARROW_DOWN));
  } else {
    // A browser figure outlives its kernel and cannot tell whether its cell has run. The cell runs, and gets it back.
    // Those of an earlier Shift+Enter are still waiting if the kernel is busy or the cell has failed.
    cell.minilayupKeptFigures = [...cell.querySelectorAll(".minilayup-living"), ...cell.minilayupKeptFigures ?? []];
  }
}

/**
 * Replace the empty element `root` with the figure that its cell showed before Shift+Enter, if that is the same figure.
 *
 * `identity` is a string that differs between different figures. Returns whether `root` was replaced.
 */
export function reuseFigure(root, identity) {
  root.minilayupIdentity = identity;
  const kept = root.closest(".jp-Cell")?.minilayupKeptFigures ?? [];
  const index = kept.findIndex((figure) => figure.minilayupIdentity === identity);
  if (index >= 0) root.replaceWith(...kept.splice(index, 1));
  return index >= 0;
}
