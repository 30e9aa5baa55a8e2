// What ipywidgets and JupyterLab lack for the controls of a `TrainingLab`.

const FIGURE = ".minilayup-figure";
const CONTROL = ".minilayup-control";
const READOUT = `${CONTROL} .widget-readout`;
const RANGE_SEPARATOR = /(?<=[^\se:–-])\s*[:–-]/; // Not the sign of a number or of an exponent.

/** Complete every widget in the page, including those that are displayed later. */
export function completeWidgets() {
  if (window.minilayupCompletesWidgets) return;
  window.minilayupCompletesWidgets = true;
  watchReadouts();
  document.addEventListener("click", ({ target }) => {
    const button = target.closest?.(`${FIGURE} .minilayup-run`);
    if (!button) return;
    button.focus(); // A tap may have left the focus in a field, whose text would not be applied.
    button.disabled = true; // The kernel would queue further clicks. It enables the button again.
  });
  addAccessibleNames();
  new MutationObserver(addAccessibleNames).observe(document.body, { childList: true, subtree: true });
}

/**
 * Make the text that is typed into a slider's readout move the slider, on Enter and when the readout loses the focus.
 *
 * ipywidgets never sees a readout lose the focus, because it waits for "blur" to bubble, and it ignores the text of a
 * selection slider altogether.
 */
function watchReadouts() {
  const edited = new WeakSet(); // Other text may be rounded or formatted, so it is not read back.
  const apply = (readout) => edited.delete(readout) && moveSlider(readout);
  document.addEventListener("input", ({ target }) => target.matches(READOUT) && edited.add(target));
  document.addEventListener("focusout", ({ target }) => apply(target));
  document.addEventListener("keydown", (event) => {
    if (event.key !== "Enter" || !event.target.matches(READOUT)) return;
    event.preventDefault();
    event.stopPropagation();
    apply(event.target);
  }, { capture: true });
}

/** Move a slider as near to its readout's text as it can go. It then rewrites the readout and informs the kernel. */
function moveSlider(readout) {
  const control = readout.closest(CONTROL), slider = control.querySelector(".noUi-target").noUiSlider;
  const scales = JSON.parse(control.closest(FIGURE).querySelector("[data-scales]").dataset.scales);
  const scale = scales[[...control.classList].find((name) => name in scales)];
  const entries = Array.isArray(slider.get()) ? readout.textContent.split(RANGE_SEPARATOR) : [readout.textContent];
  const positions = entries.map((entry) => toPosition(entry.trim(), scale));
  slider.set(positions.map((position) => (Number.isNaN(position) ? null : position))); // null leaves a handle in place.
}

/** Return the position of a text on a slider's scale, or NaN if it has none. See `describe_scales` in jupyter.py. */
function toPosition(text, { labels, base }) {
  const number = toNumber(text);
  if (base) return Math.log(Math.max(number, 0)) / Math.log(base);
  if (!labels) return number;
  if (labels.includes(text)) return labels.indexOf(text);
  const distances = labels.map((label) => Math.abs(toNumber(label) - number));
  const nearest = distances.indexOf(Math.min(...distances.filter(Number.isFinite)));
  return nearest < 0 ? NaN : nearest;
}

/** Parse a number, which may have a decimal comma, or the minus sign that a readout shows. */
const toNumber = (text) => Number(text.replace(",", ".").replace("−", "-") || NaN);

/** Name each slider and readout by its label, and announce each status. A live region must outlive its text. */
function addAccessibleNames() {
  for (const control of document.querySelectorAll(CONTROL)) {
    const label = control.querySelector("label")?.textContent || control.parentElement?.querySelector("label")?.textContent;
    for (const handle of control.querySelectorAll("[role=slider]")) handle.setAttribute("aria-label", `${label}, slider`);
    control.querySelector(".widget-readout")?.setAttribute("role", "textbox");
    control.querySelector(".widget-readout")?.setAttribute("aria-label", label);
  }
  for (const words of document.querySelectorAll(".minilayup-words .widget-html-content")) {
    words.setAttribute("role", "status");
    words.setAttribute("aria-live", "polite");
  }
}
