// How figures and widgets share the keyboard with JupyterLab.
//
// JupyterLab treats a key in an output as a notebook command: the arrows change cells, and 0 twice restarts the kernel.
// It gets no key at all unless an element of the notebook has the focus.

const FIGURE = ".minilayup-living, .minilayup-figure";
const CELL = ".jp-Cell";
const TAKES_VALUE = "input, select, [role=slider], [role=application], :read-write";

/** Give the focused control of any figure the keys that it needs, and JupyterLab all others. */
export function shareKeys() {
  if (window.minilayupSharesKeyboard) return;
  window.minilayupSharesKeyboard = true;
  window.addEventListener("keydown", routeKey, { capture: true });
  let watch;
  window.addEventListener("focusin", ({ target }) => {
    watch?.disconnect();
    watch = target.closest?.(FIGURE) ? keepFocus(target) : null;
  });
}

export function isShortcut({ key, target, ctrlKey, metaKey, altKey, shiftKey }) {
  if (/^[zy]$/i.test(key) && target.matches(":read-write")) return false; // A text field has its own undo and redo.
  return ctrlKey || metaKey || altKey || key === "Escape" || (shiftKey && key === "Enter");
}

function routeKey(event) {
  const { key, target } = event, cell = target.closest?.(FIGURE)?.closest(CELL);
  if (!cell) return;
  if (isShortcut(event) && ["Enter", "Escape"].includes(key)) {
    // Leaving the control applies what was typed. The key goes to the cell, because a text field would consume it.
    event.preventDefault();
    event.stopPropagation();
    cell.focus({ preventScroll: true });
    cell.dispatchEvent(new KeyboardEvent(event.type, event));
    return;
  }
  // JupyterLab ignores every key on an element with this attribute, so it is set anew for each key.
  const isNeeded = target.matches(TAKES_VALUE) || ["Enter", " "].includes(key);
  target.toggleAttribute("data-lm-suppress-shortcuts", isNeeded && !isShortcut(event));
}

/**
 * Move the focus to a control's figure, or else to its cell, as soon as the control is hidden, disabled or removed.
 *
 * The browser would move it to the page's body, without any event in some of these cases. Returns the observer.
 */
function keepFocus(control) {
  const root = control.closest(FIGURE), cell = root.closest(CELL);
  const isUsable = (element) =>
    element?.checkVisibility({ visibilityProperty: true }) && !element.matches(":disabled, [contenteditable=false]");
  const watch = new MutationObserver(() => {
    if (isUsable(control)) return;
    watch.disconnect();
    if (![control, document.body].includes(document.activeElement)) return;
    root.tabIndex = -1;
    [root, cell].find(isUsable)?.focus({ preventScroll: true });
  });
  watch.observe(cell ?? root, { attributes: true, childList: true, subtree: true });
  return watch;
}
