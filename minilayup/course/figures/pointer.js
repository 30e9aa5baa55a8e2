// Taps and drags on plots and sliders, told apart from a finger that scrolls the page.

const SLOP = 16; // Pixels that a pointer may move during a tap.

const getOffset = (from, to) => [to.clientX - from.clientX, to.clientY - from.clientY];
const isSideways = ([dx, dy]) => Math.abs(dx) > Math.max(SLOP, Math.abs(dy));

/**
 * Report the gestures that start on an element with a data-on attribute, as `onGesture(event, on, phase)`.
 *
 * Pressing reports nothing, because a finger may be about to scroll. It starts a drag by moving sideways, for which the
 * plot needs `touch-action: pan-y`. See `touch` in living.js for the phases.
 */
export function watchGestures(svg, onGesture) {
  let press = null;
  const listen = (type, listener) =>
    svg.addEventListener(type, (event) => event.pointerId === press?.event.pointerId && listener(event));

  svg.addEventListener("pointerdown", (event) => {
    const on = event.target.closest("[data-on]")?.dataset.on;
    if (on === undefined || event.button !== 0 || !event.isPrimary) return;
    event.preventDefault();
    svg.setPointerCapture(event.pointerId);
    press = { event, on, isDragging: false, hasLeft: false };
  });
  listen("pointermove", (event) => {
    const offset = getOffset(press.event, event);
    press.hasLeft ||= Math.hypot(...offset) > SLOP;
    press.isDragging ||= event.pointerType === "mouse" || isSideways(offset);
    if (press.isDragging) onGesture(event, press.on, "move");
  });
  listen("pointerup", (event) => {
    if (!press.hasLeft) onGesture(event, press.on, "tap");
    else if (press.isDragging) onGesture(event, press.on, "drop");
    press = null;
  });
  listen("pointercancel", () => { // The browser scrolls or zooms instead, so put back what was dragged.
    if (press.isDragging) onGesture(press.event, press.on, "drop");
    press = null;
  });
}

/** Hold a touched slider in place until the finger lifts or moves sideways. Chromium would move it on the first contact. */
export function holdSliders(root) {
  let held = null;
  const release = () => {
    const { slider, wanted } = held;
    held = null;
    slider.value = wanted;
    slider.dispatchEvent(new Event("input", { bubbles: true }));
  };
  root.addEventListener("pointerdown", (event) => {
    const slider = event.target, { value } = slider;
    held = event.pointerType !== "mouse" && slider.type === "range" ? { event, slider, value, wanted: value } : null;
  });
  root.addEventListener("input", (event) => {
    if (event.target !== held?.slider) return;
    event.stopPropagation();
    held.wanted = held.slider.value;
    held.slider.value = held.value;
  }, { capture: true });
  root.addEventListener("pointermove", (event) => held && isSideways(getOffset(held.event, event)) && release());
  root.addEventListener("pointerup", () => held && release());
  root.addEventListener("pointercancel", () => (held = null));
}
