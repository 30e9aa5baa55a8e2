// Taps and drags on a plot, told apart from a finger that scrolls the page.

const SLOP = 16; // Pixels that a pointer may move during a tap.

/**
 * Report the gestures that start on an element with a data-on attribute, as `onGesture(event, on, phase)`.
 *
 * Pressing reports nothing, because a finger may be about to scroll. It starts a drag by moving sideways, for which the
 * plot needs `touch-action: pan-y`. See `touch` in living.js for the phases.
 */
export function watchGestures(svg, onGesture) {
  let press = null;
  const getOffset = ({ clientX, clientY }) => [clientX - press.event.clientX, clientY - press.event.clientY];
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
    const [dx, dy] = getOffset(event);
    press.hasLeft ||= Math.hypot(dx, dy) > SLOP;
    press.isDragging ||= event.pointerType === "mouse" || Math.abs(dx) > Math.max(SLOP, Math.abs(dy));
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
