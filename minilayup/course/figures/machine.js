// Lessons 05 to 07: batches become stale as they pass through a shared network. A marble in a bowl shows convergence.
//
// Two simulations run at once. The first is drawn in full, and the reference as a hollow marble and a table row.

import { BLUE, GREEN, GREY, ORANGE, clamp, range, tag, text } from "./living.js";
import { EDGE, LAYERS, age, evenly, machine, runTo, settled, shown, staleness } from "./machine_model.js";

// -- Drawing ----------------------------------------------------------------------------------------------------------

const LEFT = 104, TOP = 28, HIGH = 272; // The area of the thread lanes, with the layers in the middle.
const TUBE = { x: 566, step: 22 }, BOWL = { x: 716, y: 216, wide: 72, high: 122 }, TABLE = 322;
const FRESH = [0, 104, 170], LATE = [132, 58, 150], STALE = [190, 36, 20]; // White text is legible on all three.

/** Map a staleness to a color. */
function heat(late) {
  const part = 2 - 2 * Math.exp(-late / 3), [from, to] = part < 1 ? [FRESH, LATE] : [LATE, STALE];
  return `rgb(${from.map((low, k) => Math.round(low + (to[k] - low) * (part % 1))).join()})`;
}

function ball(m, batch, x, y, r) {
  const size = r < 14 ? 13 : 16;
  return tag("circle", { cx: x, cy: y, r, fill: heat(age(m, batch)) })
    + text(x, y + 0.36 * size, age(m, batch), { anchor: "middle", size, weight: 700, fill: "#fff" });
}

/** Compute the layout. Fewer threads get taller lanes. */
function places(m) {
  const count = m.threads.length, row = Math.min(62, (HIGH - 48) / count), high = Math.min(76, HIGH - row * count);
  const above = m.threads.filter((t) => (m.hogwild ? 2 * t.index < count : t.kind === "forward")).length;
  const top = TOP + (HIGH - high - row * count) / 2, right = m.hogwild ? 590 : 520;
  return { right, row, high, top, band: top + row * above, wide: (right - LEFT) / LAYERS,
    y: (thread) => top + row * (thread.index + 0.5) + (thread.index < above ? 0 : high) };
}

const GRADIENT = { width: 12, height: 12, rx: 2, fill: ORANGE };

function lane(m, thread, at, keeps) {
  const y = at.y(thread), { batch, way, layer } = thread, back = thread.kind === "backward" || way < 0;
  const middle = (LEFT + at.right) / 2, gap = batch ? "" : `H ${middle - 30} M ${middle + 30} ${y}`; // Label gap.
  const line = tag("path", { d: `M ${LEFT} ${y} ${gap} H ${at.right}`, stroke: GREY, "stroke-opacity": 0.4 })
    + text(LEFT - 24, y + 4.5, back ? "← backward" : "forward →", { anchor: "end", size: 13 });
  if (!batch) return line + text(middle, y + 4.5, "waits", { anchor: "middle", size: 13 });
  const part = clamp((m.time - thread.since) / (thread.until - thread.since), 0, 1);
  const x = LEFT + at.wide * (way > 0 ? layer + part : layer + 1 - part);
  const kept = keeps && way < 0 && m.update === "block" ? range(LAYERS).slice(layer + 1) : []; // Unapplied.
  return line
    + tag("line", { x1: way > 0 ? LEFT : at.right, x2: x, y1: y, y2: y, stroke: heat(age(m, batch)),
      "stroke-width": 5, "stroke-opacity": 0.4 })
    + kept.map((k) => tag("rect", { ...GRADIENT, x: LEFT + at.wide * (k + 0.5) - 6, y: y - 6 })).join("")
    + ball(m, batch, x, y, Math.min(18, at.row / 2 - 0.5));
}

function network(m, at, pace) {
  const middle = at.band + at.high / 2, size = at.high / 3;
  const layers = range(LAYERS).map((layer) => {
    const last = m.writes.findLast((write) => write.layer === layer), x = LEFT + at.wide * layer;
    const glow = last ? Math.max(0, 1 - (m.time - last.time) / (0.5 * pace)) : 0; // Fades after an update.
    const fill = last ? heat(last.staleness) : GREY, look = { fill, "fill-opacity": 0.12 + 0.36 * glow, stroke: fill };
    const box = { x: x + 3, y: at.band + 3, width: at.wide - 6, height: at.high - 6, rx: 8 };
    return tag("rect", { ...box, ...look, "stroke-width": 1.5 + 4 * glow })
      + text(x + 14, middle + 4.5, `layer ${layer + 1}`, { size: 13 })
      + text(x + at.wide - 16, middle + 0.36 * size, last ? last.staleness : "–", { anchor: "end", size, weight: 700 });
  });
  return text(LEFT - 24, middle + 4.5, "staleness", { anchor: "end", size: 13 }) + layers.join("");
}

/** Draw the queue as a tube that batches enter at the top and leave at the bottom. Dragging its rim resizes it. */
function tube(m, pace, moves) {
  const { x, step } = TUBE, bottom = TOP + HIGH - 2, top = bottom - step * m.places - 3;
  const balls = m.ready.items.map((batch, k) => {
    const fallen = Math.min(1, (m.time - batch.since) / (0.25 * pace)) ** 2;
    return ball(m, batch, x, top + (bottom - step * (k + 0.5) - 1 - top) * fallen, 10);
  });
  const rim = tag("rect", { x: x - 20, y: top - 3, width: 40, height: 6, rx: 3, fill: BLUE });
  const grip = tag("rect", { "data-on": "rim", x: x - 24, y: top - 9, width: 48, height: 24, "fill-opacity": 0 });
  const wall = `M ${x - 13} ${top} V ${bottom} H ${x + 13} V ${top}`;
  return text(x, top - 12, "waiting", { anchor: "middle", size: 13 })
    + tag("path", { d: wall, fill: "none", stroke: GREY, "stroke-width": 2 })
    + (moves ? rim : "") + balls.join("") + (moves ? grip : "");
}

/** Return the center of a ball of radius r that touches the bowl at weight w. */
function rolling(w, r) {
  const part = w / EDGE, slope = (-2 * BOWL.high * part) / BOWL.wide, long = Math.hypot(slope, 1);
  return [BOWL.x + BOWL.wide * part + (r * slope) / long, BOWL.y - BOWL.high * part ** 2 - r / long];
}

function place(m, r, pace) {
  if (m.out === null) return rolling(clamp(shown(m), -EDGE, EDGE), r);
  const s = Math.min(1, (m.time - m.out) / pace), [x, y] = rolling(m.side * EDGE, r); // Fall over the rim.
  return [x + m.side * 27 * s, y - 120 * s + (BOWL.y - r - y + 120) * s * s];
}

const LOOKS = [ // Styles of the main simulation and the reference.
  { fill: GREEN, stroke: "currentColor" },
  { fill: "none", stroke: "currentColor", "stroke-width": 2, "stroke-dasharray": "4 3" },
];

function bowl(model, pace) {
  const [[x, y], [x2, y2]] = model.machines.map((m, k) => place(m, k ? 10 : 12, pace));
  const wall = range(25).map((k) => rolling((k / 12 - 1) * EDGE, 0).map((at) => at.toFixed(1)).join(" "));
  return tag("path", { d: `M ${wall.join(" L ")}`, fill: "none", stroke: "currentColor", "stroke-width": 3 })
    + tag("line", { x1: 622, x2: 810, y1: BOWL.y + 2, y2: BOWL.y + 2, stroke: GREY })
    + tag("circle", { cx: x2, cy: y2, r: 10, ...LOOKS[1] })
    + tag("circle", { "data-on": "marble", cx: x, cy: y, r: 12, ...LOOKS[0] })
    + text(BOWL.x, BOWL.y + 24, "The model is a marble", { anchor: "middle", size: 13 })
    + text(BOWL.x, BOWL.y + 41, "that should come to rest", { anchor: "middle", size: 13 });
}

const COLUMNS = [
  { x: 270, title: "Batches done", least: 8 },
  { x: 560, title: "Staleness of the last writes", least: 2 },
];

/** Draw one row per simulation. `bet` holds the predicted [batches, staleness], each null if it was not asked for. */
function table(model, names, bet) {
  const y = (k) => TABLE + 10 + 26 * k, results = [model.machines.map((m) => m.done), model.machines.map(staleness)];
  const columns = COLUMNS.map(({ x, title, least }, c) => {
    const most = Math.max(least, ...results[c], bet[c]), wide = (value) => (180 * value) / most;
    const bars = results[c].map((value, k) =>
      tag("rect", { x, y: y(k), width: wide(value), height: 14, rx: 3, ...LOOKS[k] })
        + text(x + wide(value) + 8, y(k) + 12, c ? value.toFixed(1) : value, { weight: 700 }));
    return text(x, TABLE, title) + bars.join("") + (bet[c] === null ? "" : flag(x + wide(bet[c])));
  });
  const rows = names.map((name, k) =>
    tag("circle", { cx: 20, cy: y(k) + 7, r: 8, ...LOOKS[k] }) + text(38, y(k) + 12, name));
  return columns.join("") + rows.join("");
}

const flag = (x) =>
  tag("rect", { x: x - 2, y: TABLE + 5, width: 4, height: 50, fill: ORANGE })
    + text(x, TABLE + 69, "your bet", { anchor: "middle", size: 13, weight: 650 });

// -- Figure definition ------------------------------------------------------------------------------------------------

const CONTROLS = {
  threads: { label: "Hogwild! threads", low: 1, high: 8, step: 1 },
  passes: { label: "The threads", options: { divided: "go forward or backward", both: "do both (Hogwild!)" } },
  forward: { label: "Forward threads", low: 1, high: 4, step: 1 },
  backward: { label: "Backward threads", low: 1, high: 6, step: 1 },
  slack: { label: "More that may wait", low: 0, high: 8, step: 1 },
  update: { label: "Write each layer", options: { layer: "at once", block: "after the pass" } },
  beta: { label: "Backward takes", low: 0.5, high: 4, step: 0.5, unit: "s" },
  rate: { label: "Learning rate", low: 0.1, high: 2, step: 0.1 },
};

/**
 * Create a figure that compares two simulations.
 *
 * @param start The controls to offer, as {name: initial value}.
 * @param pair Maps the settings to the `machine` arguments of the main simulation and the reference.
 * @param names Maps the settings to the labels of both simulations.
 * @param bet The prediction. Its `shown(guess, machines)` returns the `bet` argument of `table`.
 */
export const opened = ({ start, pair, names, pace, bet, ...others }) => ({
  ...others,
  pace,
  lively: true,
  bet: { ...bet, at: start },
  controls: Object.entries(start).map(([name, value]) => ({ name, ...CONTROLS[name], value })),
  size: [820, 396],
  start: (settings) => ({ time: 0, machines: pair(settings).map(machine) }),
  advance(model, seconds) {
    model.time += seconds;
    model.machines.forEach((m) => runTo(m, model.time));
  },
  draw(model, view) {
    const [m] = model.machines, at = places(m);
    const asked = model.time && (view.bet !== null || !view.told)
      && Object.entries(start).every(([name, value]) => view.settings[name] === value); // The question's settings.
    return text(LEFT, at.top - 34, "A ball is a batch. Its number: writes to the weights that it has missed", { size: 13 })
      + text(LEFT, at.top - 12, "input", { size: 13 })
      + text(at.right, at.top - 12, "loss", { anchor: "end", size: 13 })
      + m.threads.map((thread) => lane(m, thread, at, "update" in start)).join("") + network(m, at, pace)
      + (m.hogwild ? "" : tube(m, pace, "slack" in view.settings)) + bowl(model, pace)
      + text(812, at.top - 12, `${Math.floor(model.time)} s`, { anchor: "end" })
      + table(model, names(view.settings), asked ? bet.shown(view.guess, model.machines) : [null, null]);
  },
  say(model, { settings }) {
    if (!model.time) return "The threads stand at the start, and the marble on the rim of its bowl.";
    const told = model.machines.map((m, k) => {
      const rests = m.out !== null ? "flew out" : settled(m) ? "came to rest" : "still rolls";
      return `${names(settings)[k]}: ${m.done} batches, staleness ${staleness(m).toFixed(1)}, the marble ${rests}.`;
    });
    return `After ${Math.floor(model.time)} s. ${told.join(" ")}`;
  },
  touch({ machines: [m] }, { x, y, on }, { settings }) {
    if (on === "rim") {
      const slack = clamp(Math.round((TOP + HIGH - 5 - y) / TUBE.step) - settings.forward, 0, CONTROLS.slack.high);
      return slack === settings.slack ? null : { settings: { slack } };
    }
    const w = clamp(((x - BOWL.x) / BOWL.wide) * EDGE, -EDGE, EDGE); // Dragging the marble resets the weights.
    Object.assign(m, { weights: m.weights.map(() => w), from: w, moved: m.time, out: null });
    return true;
  },
});

const team = ({ passes, ...own }, hogwild) => ({ ...own, slack: 1, hogwild });

export default opened({
  name: "Machine",
  title: "The same threads, divided or not",
  formerly: { Ablation: {} },
  start: { passes: "divided", forward: 2, backward: 4, update: "layer", beta: 2, rate: 0.4 },
  pair: (settings) => [true, false].map((first) => team(settings, first === (settings.passes === "both"))),
  names: ({ passes, forward, backward }) => {
    const names = [`${forward} forward, ${backward} backward`, `${forward + backward} Hogwild! threads`];
    return passes === "both" ? names.reverse() : names;
  },
  pace: 2,
  bet: {
    question: "Six threads. In the picture two of them only go forward, and four only backward, which takes twice as "
      + "long. Beside it run six Hogwild! threads, which do both passes. While they do 100 batches, how many does the "
      + "divided team do?",
    label: "Your bet", low: 50, high: 250, step: 10, value: 150, unit: "batches", runs: 24.5,
    shown: (guess, [, other]) => [(other.done * guess) / 100, null],
    outcome: (settings) => (100 * evenly(team(settings, false))) / evenly(team(settings, true)),
  },
});
