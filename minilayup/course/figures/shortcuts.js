// JupyterLab treats a key in an output as a notebook command: the arrows change cells, and 0 twice restarts the kernel.

/**
 * Keep plain keys for the focused control of any figure, and leave shortcuts such as Ctrl+S and Shift+Enter to JupyterLab.
 *
 * JupyterLab ignores every key on an element with the attribute below, so it is set anew for each key.
 */
export function shareKeys() {
  if (window.minilayupSharesKeys) return;
  window.minilayupSharesKeys = true;
  window.addEventListener("keydown", (event) => {
    if (event.target.closest?.(".minilayup-living, .minilayup-figure"))
      event.target.toggleAttribute("data-lm-suppress-shortcuts", !isShortcut(event));
  }, { capture: true });
}

export function isShortcut({ key, target, ctrlKey, metaKey, altKey, shiftKey }) {
  if (/^[zy]$/i.test(key) && target.matches(":read-write")) return false; // A text field has its own undo and redo.
  return ctrlKey || metaKey || altKey || key === "Escape" || (shiftKey && key === "Enter");
}
