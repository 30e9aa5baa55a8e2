// Lesson 03: two threads update one shared weight. The reader chooses the order of their reads and writes.

import { BLUE, GREY, ORANGE, range, tag, text } from "./living.js";

// -- Model ------------------------------------------------------------------------------------------------------------

const START = 64, RATE = 0.25; // The loss is w²/2, so an update subtracts a quarter of the value that was read.
const KINDS = ["read", "compute", "write"];
const PER_THREAD = 9, SLOTS = 2 * PER_THREAD; // Three updates per thread. One operation takes one second of model time.
const ORDERS = {
  alternating: "AB".repeat(9),
  sequential: "AAABBB".repeat(3),
  delayed: `A${"B".repeat(9)}${"A".repeat(8)}`,
};

const other = (thread) => (thread === "A" ? "B" : "A");
const count = (order, thread) => order.split(thread).length - 1;
const isUpdating = (order, thread) => count(order, thread) % 3 > 0;
const isBlocked = (order, thread, write) => write === "locked" && isUpdating(order, other(thread));

/** Return the order in which operations execute. With a lock, those of a blocked thread are postponed. */
export function schedule(requested, write) {
  const pending = [...requested];
  let order = "";
  for (;;) {
    const next = pending.findIndex((thread) => !isBlocked(order, thread, write));
    if (next < 0) return order;
    order += pending.splice(next, 1)[0];
  }
}

/** Execute an order such as "ABABAB", and return each operation with the shared weight `w` after it. */
export function execute(order, write) {
  let shared = { w: START, version: 0, kept: [] }; // `kept` lists the slots of the writes that w contains.
  const copies = {};
  const operations = [...order].map((thread, slot) => {
    const kind = KINDS[count(order.slice(0, slot), thread) % 3];
    if (kind === "read") copies[thread] = shared;
    const copy = copies[thread], staleness = shared.version - copy.version;
    if (kind === "write") {
      const base = write === "add" ? shared : copy;
      shared = { w: base.w - RATE * copy.w, version: shared.version + 1, kept: [...base.kept, slot] };
    }
    return { thread, kind, slot, copy: copy.w, w: shared.w, staleness };
  });
  return operations.map((one) => ({ ...one, isLost: one.kind === "write" && !shared.kept.includes(one.slot) }));
}

const getOrder = (m) => schedule(m.order === "custom" ? m.moves : ORDERS[m.order], m.write);
const getExecuted = (m) => execute(getOrder(m).slice(0, Math.floor(m.time + 1e-9)), m.write);

function summarize(operations) {
  const writes = operations.filter(({ kind }) => kind === "write");
  return {
    updates: writes.length,
    stale: writes.filter(({ staleness }) => staleness > 0).length,
    lost: writes.filter(({ isLost }) => isLost).length,
    w: operations.at(-1)?.w ?? START,
  };
}

/** Return whether the action "A", "B", "undo" or "clear" is possible. On a preset order, it starts a new one. */
function isAllowed(m, action) {
  const order = m.order === "custom" ? getOrder(m) : "";
  if (action === "undo" || action === "clear") return order !== "";
  return count(order, action) < PER_THREAD && !isBlocked(order, action, m.write);
}

/** Return the settings after an action. */
function edit(m, action) {
  const order = m.order === "custom" ? getOrder(m) : "";
  return { settings: { order: "custom", moves: { undo: order.slice(0, -1), clear: "" }[action] ?? order + action } };
}

// -- Drawing ----------------------------------------------------------------------------------------------------------

// Time runs to the right in the wide layout, and downward in the narrow one. `at` maps a slot and a distance from the
// shared weight's lane to [x, y].
const WIDE = {
  at: (slot, offset) => [112 + 40 * slot, 158 + offset], lane: 66, radius: 13, memory: 15,
  legend: (k) => [[104, 304, 544][k], 16], footer: 322,
  button: (k) => ({ x: 432 + 96 * k, y: 300, width: 88, height: 34 }),
};
const NARROW = {
  at: (slot, offset) => [180 + offset, 126 + 27 * slot], lane: 74, radius: 11, memory: 26,
  legend: (k) => [22, 13 + 26 * k], footer: 626,
  button: (k) => ({ x: 3 + 90 * k, y: 640, width: 84, height: 42 }),
};
const COLORS = { A: BLUE, B: ORANGE }, SIDES = { A: -1, B: 1 };
const BUTTONS = { A: "Run A", B: "Run B", undo: "Undo", clear: "Clear" };
const CENTERED = { anchor: "middle", size: 13 };

const format = (value) => String(Number(value.toFixed(1))).replace("-", "−");
const plural = (n, noun) => `${n} ${noun}${n === 1 ? "" : "s"}`;

function box([x1, y1], [x2, y2], style) {
  const [x, y] = [Math.min(x1, x2), Math.min(y1, y2)];
  return tag("rect", { x, y, width: Math.abs(x2 - x1), height: Math.abs(y2 - y1), ...style });
}

function arrow([x1, y1], [x2, y2], color, width) {
  const dx = Math.sign(x2 - x1), dy = Math.sign(y2 - y1), x = x2 - 9 * dx, y = y2 - 9 * dy;
  return tag("line", { x1, y1, x2: x, y2: y, stroke: color, "stroke-width": width })
    + tag("path", { d: `M${x2} ${y2}L${x + 5 * dy} ${y + 5 * dx}L${x - 5 * dy} ${y - 5 * dx}z`, fill: color });
}

function badge([cx, cy], r, kind, color, isDone) {
  const fill = { fill: color, "fill-opacity": isDone ? 0.3 : 0 };
  const stroke = { stroke: color, "stroke-width": isDone ? 2 : 1, "stroke-dasharray": isDone ? "none" : "3 3" };
  return tag("circle", { cx, cy, r, ...fill, ...stroke })
    + text(cx, cy + 4.5, kind[0].toUpperCase(), { ...CENTERED, weight: isDone ? 700 : 400 });
}

function drawLegend(layout, write) {
  const code = ["copy = w", "step = copy / 4", write === "add" ? "w -= step" : "w = copy - step"];
  if (write === "locked") [code[0], code[2]] = [`lock; ${code[0]}`, `${code[2]}; unlock`];
  return KINDS.map((kind, k) => {
    const [x, y] = layout.legend(k);
    return badge([x, y], 11, kind, GREY, true) + text(x + 18, y + 5, `${kind}: ${code[k]}`);
  }).join("");
}

function drawLanes(layout, narrow) {
  const lanes = [["Thread A", -layout.lane], ["Shared w", 0], ["Thread B", layout.lane]].map(([name, offset]) => {
    const [x1, y1] = layout.at(-0.5, offset), [x2, y2] = layout.at(SLOTS - 0.5, offset);
    const label = narrow ? text(x1 + offset / 5, y1 - 10, name, { anchor: "middle", weight: 650 })
      : text(4, y1 + 5, name, { weight: 650 });
    return label + (offset ? tag("line", { x1, y1, x2, y2, stroke: GREY, "stroke-opacity": 0.15 }) : "");
  });
  const outline = { rx: 4, fill: "none", stroke: GREY, "stroke-opacity": 0.4 };
  return lanes.join("") + box(layout.at(-0.5, -layout.memory), layout.at(SLOTS - 0.5, layout.memory), outline)
    + (narrow ? text(4, 102, "time ↓", { size: 13 }) : text(4, 276, "time →", { size: 13 }));
}

/** Draw each value of the shared weight, from the write that stored it to the next write. */
function drawMemory(layout, operations) {
  const values = [{ slot: 0, w: START }, ...operations.filter(({ kind }) => kind === "write")];
  return values.map(({ slot, w, thread }, k) => {
    const end = values[k + 1]?.slot ?? Math.max(operations.length, 1), [x, y] = layout.at(slot, 0);
    const style = { rx: 4, fill: COLORS[thread] ?? GREY, "fill-opacity": 0.25 };
    return box(layout.at(slot - 0.48, -layout.memory), layout.at(end - 0.52, layout.memory), style)
      + text(x, y + 5, format(w), { ...CENTERED, weight: 700 });
  }).join("");
}

/** Shade each update from its read to its write. A write by the other thread in this window makes it stale. */
function drawWindows(layout, operations, thread) {
  const slots = operations.filter((one) => one.thread === thread).map(({ slot }) => slot);
  const offset = SIDES[thread] * layout.lane, half = layout.radius + 4;
  return range(Math.ceil(slots.length / 3)).map((k) => {
    const end = slots[3 * k + 2] ?? operations.length - 1;
    const style = { rx: half - 2, fill: COLORS[thread], "fill-opacity": 0.16 };
    return box(layout.at(slots[3 * k] - 0.47, offset - half), layout.at(end + 0.47, offset + half), style);
  }).join("");
}

function drawOperation(layout, { thread, kind, slot, copy, staleness, isLost }, narrow) {
  const side = SIDES[thread], color = COLORS[thread], at = (distance) => layout.at(slot, side * distance);
  const [near, far] = [at(layout.memory + 1), at(layout.lane - layout.radius - 1)];
  const access = { read: arrow(near, far, color, 1.5), compute: "", write: arrow(far, near, color, 3.5) }[kind];

  const note = { read: format(copy), compute: format(RATE * copy), write: `τ=${staleness}` }[kind];
  const weight = kind === "write" && (staleness > 0 || isLost) ? 700 : 400;
  const [x, y] = at(layout.lane + layout.radius + (narrow ? 8 : 16));
  const notes = narrow
    ? text(x, y + 5, isLost ? `${note} lost` : note, { anchor: side < 0 ? "end" : "start", size: 13, weight })
    : text(x, y + 5, note, { ...CENTERED, weight })
      + (isLost ? text(x, y + 5 + 17 * side, "lost", { ...CENTERED, weight }) : "");

  const [cx, cy] = at((layout.memory + layout.lane - layout.radius) / 2 + 4);
  const cross = { d: `M${cx - 7} ${cy - 7}l14 14m0 -14l-14 14`, stroke: "currentColor", "stroke-width": 2.5 };
  return access + badge(at(layout.lane), layout.radius, kind, color, true) + notes + (isLost ? tag("path", cross) : "");
}

function drawButtons(layout, m) {
  return Object.entries(BUTTONS).map(([action, label], k) => {
    const area = layout.button(k), color = COLORS[action] ?? GREY, isEnabled = isAllowed(m, action);
    const isWaiting = action in COLORS && m.order === "custom" && isBlocked(getOrder(m), action, m.write);
    const style = { rx: 6, fill: color, "fill-opacity": isEnabled ? 0.25 : 0, stroke: color,
      "stroke-dasharray": isEnabled ? "none" : "3 3" };
    return tag("g", isEnabled ? { "data-on": action, style: "cursor: pointer" } : {},
      tag("rect", { ...area, ...style })
      + text(area.x + area.width / 2, area.y + area.height / 2 + 5, isWaiting ? `${action} waits` : label,
        { anchor: "middle", weight: isEnabled ? 650 : 400 }));
  }).join("");
}

function draw(m, { narrow, told }) {
  const layout = narrow ? NARROW : WIDE, operations = getExecuted(m), { updates, stale, lost } = summarize(operations);
  const planned = execute(getOrder(m), m.write).slice(operations.length).map(({ thread, kind, slot }) =>
    badge(layout.at(slot, SIDES[thread] * layout.lane), layout.radius, kind, COLORS[thread], false));
  const totals = updates ? `${plural(updates, "update")}: ${stale} stale, ${lost} lost` : "No update yet";
  return drawLegend(layout, m.write) + drawLanes(layout, narrow) + drawMemory(layout, operations)
    + ["A", "B"].map((thread) => drawWindows(layout, operations, thread)).join("")
    + planned.join("") + operations.map((one) => drawOperation(layout, one, narrow)).join("")
    + text(narrow ? 180 : 92, layout.footer, totals, { anchor: narrow ? "middle" : "start", size: 16, weight: 650 })
    + (told ? drawButtons(layout, m) : "");
}

// -- Description and input --------------------------------------------------------------------------------------------

function say(m) {
  const operations = getExecuted(m), { updates, stale, lost, w } = summarize(operations);
  if (!operations.length) {
    return m.order === "custom"
      ? "Press Run A or Run B to execute that thread's next operation, or use the keys A, B and Backspace."
      : `Threads A and B will each read, compute and write three times. The shared weight w starts at ${START}.`;
  }
  const last = operations.at(-1);
  const latest = m.order === "custom" ? `Thread ${last.thread} ${last.kind}s. ` : "";
  return `${latest}After ${plural(updates, "update")} (${stale} stale, ${lost} lost), w is ${format(w)}. `
    + `Sequential SGD gives ${format(START * (1 - RATE) ** updates)}.`;
}

const touch = (m, { on, phase }, { told }) => (phase === "tap" && told && isAllowed(m, on) ? edit(m, on) : null);

function key(m, pressed) {
  const action = { a: "A", b: "B", backspace: "undo", delete: "clear" }[pressed.toLowerCase()];
  if (m.order !== "custom" || !action) return false;
  return isAllowed(m, action) ? edit(m, action) : true;
}

export default {
  name: "Interleaving",
  title: "Two threads update one weight",
  controls: [
    { name: "write", label: "Write", value: "add",
      options: { add: "add in place", store: "store a copy", locked: "store a copy, with a lock" } },
    { name: "order", label: "Order", value: "alternating",
      options: { alternating: "alternating", sequential: "sequential", delayed: "A is delayed", custom: "your own" } },
  ],
  drawn: [{ name: "moves", pattern: /^(?!(.*A){10})(?!(.*B){10})[AB]*$/, rule: "the letters A and B, each up to 9 times" }],
  bet: {
    question: "Each update reads w, computes a step and writes with w -= step. Threads A and B alternate, one operation "
      + "at a time, without a lock. How many of their six updates are lost, that is, missing from the final w?",
    label: "Lost updates", low: 0, high: 6, step: 1, value: 3, unit: "",
    at: { write: "add", order: "alternating" }, runs: SLOTS,
    outcome: () => summarize(execute(ORDERS.alternating, "add")).lost,
  },
  preview: {
    at: { order: "sequential" }, seconds: 14,
    caption: ["For comparison: two threads whose updates do not overlap.",
      "Each thread reads the shared weight, computes a step and writes it before the other thread starts."],
  },
  start: ({ write, order, moves = "" }) => ({ write, order, moves, time: 0 }),
  advance: (m, seconds) => {
    m.time = Math.min(m.time + seconds, SLOTS);
  },
  ends: SLOTS,
  pace: 2,
  size: [820, 340],
  narrowSize: [360, 686],
  draw,
  say,
  touch,
  key,
};
