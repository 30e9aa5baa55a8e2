// Lessons 05 to 07: batches become stale as they pass through a shared network, and a plot of θ shows the consequence.
//
// Two simulations run at once. The threads of the first are drawn, and the plot and the bars compare it with the second.

import { BLUE, GREEN, GREY, ORANGE, clamp, range, tag, text } from "./living.js";
import { LAYERS, LIMIT, age, countSteadyBatches, isNearMinimum, machine, runTo, staleness } from "./machine_model.js";

// -- Layout -----------------------------------------------------------------------------------------------------------

const TOP = 42, HEIGHT = 252; // The area of the thread lanes, with the layers in the middle.
const SLOT = 20; // Height of one batch in the queue.

// `right` is where the lanes end without and with a queue. `bars` holds the corner of each bar chart.
const WIDE = {
  left: 104, right: [570, 500], queue: 548,
  plot: { x: 628, y: 50, width: 182, height: 200 },
  legend: { x: 2, y: 326 }, bars: [{ x: 280, y: 316 }, { x: 560, y: 316 }], barWidth: 180,
};
const NARROW = {
  left: 92, right: [342, 296], queue: 336,
  plot: { x: 34, y: 392, width: 314, height: 110 },
  legend: { x: 2, y: 312 }, bars: [{ x: 44, y: 566 }, { x: 44, y: 656 }], barWidth: 250,
};

/** Compute the positions of the lanes and layers. Fewer threads get taller lanes. */
function arrange(m, narrow) {
  const layout = narrow ? NARROW : WIDE, right = layout.right[m.hogwild ? 0 : 1], count = m.threads.length;
  const row = Math.min(62, (HEIGHT - 48) / count), bandHeight = Math.min(64, HEIGHT - row * count);
  const above = m.threads.filter((t) => (m.hogwild ? 2 * t.index < count : t.kind === "forward")).length;
  const top = TOP + (HEIGHT - bandHeight - row * count) / 2;
  return { ...layout, right, row, top, bandHeight, band: top + row * above, layerWidth: (right - layout.left) / LAYERS,
    y: (thread) => top + row * (thread.index + 0.5) + (thread.index < above ? 0 : bandHeight) };
}

// -- Threads, layers and queue ----------------------------------------------------------------------------------------

const FRESH = [0, 104, 170], LATE = [132, 58, 150], STALE = [190, 36, 20]; // White text is legible on all three.
const SMALL = { size: 13 }, CENTERED = { size: 13, anchor: "middle" }, RIGHT = { size: 13, anchor: "end" };

/** Map a staleness to a color. */
function heat(tau) {
  const part = 2 - 2 * Math.exp(-tau / 3), [from, to] = part < 1 ? [FRESH, LATE] : [LATE, STALE];
  return `rgb(${from.map((low, k) => Math.round(low + (to[k] - low) * (part % 1))).join()})`;
}

function drawBatch(m, batch, x, y, r) {
  const size = r < 14 ? 13 : 16;
  return tag("circle", { cx: x, cy: y, r, fill: heat(age(m, batch)) })
    + text(x, y + 0.36 * size, age(m, batch), { anchor: "middle", size, weight: 700, fill: "#fff" });
}

function drawLane(m, thread, at, showsGradients) {
  const y = at.y(thread), { batch, way, layer } = thread, isBackward = thread.kind === "backward" || way < 0;
  const middle = (at.left + at.right) / 2, gap = batch ? "" : `H ${middle - 24} M ${middle + 24} ${y}`; // For "idle".
  const line = tag("path", { d: `M ${at.left} ${y} ${gap} H ${at.right}`, stroke: GREY, "stroke-opacity": 0.4 })
    + text(at.left - 22, y + 4.5, isBackward ? "backward" : "forward", RIGHT);
  if (!batch) return line + text(middle, y + 4.5, "idle", CENTERED);

  const part = clamp((m.time - thread.since) / (thread.until - thread.since), 0, 1);
  const x = at.left + at.layerWidth * (way > 0 ? layer + part : layer + 1 - part);
  const pending = showsGradients && way < 0 && m.update === "block" ? range(LAYERS).slice(layer + 1) : [];
  const gradient = (k) =>
    tag("rect", { x: at.left + at.layerWidth * (k + 0.5) - 6, y: y - 6, width: 12, height: 12, rx: 2, fill: ORANGE });
  return line
    + tag("line", { x1: way > 0 ? at.left : at.right, x2: x, y1: y, y2: y, stroke: heat(age(m, batch)),
      "stroke-width": 5, "stroke-opacity": 0.4 })
    + pending.map(gradient).join("") + drawBatch(m, batch, x, y, Math.min(16, at.row / 2 - 0.2));
}

/** Draw the shared layers, each with the staleness of its latest update. */
function drawLayers(m, at, pace) {
  const middle = at.band + at.bandHeight / 2;
  const layers = range(LAYERS).map((layer) => {
    const last = m.writes.findLast((write) => write.layer === layer), x = at.left + at.layerWidth * (layer + 0.5);
    const glow = last ? Math.max(0, 1 - (m.time - last.time) / (0.5 * pace)) : 0; // Fades after an update.
    const fill = last ? heat(last.staleness) : GREY, look = { fill, "fill-opacity": 0.12 + 0.36 * glow, stroke: fill };
    const width = at.layerWidth - (at.layerWidth < 70 ? 2 : 6);
    const box = { x: x - width / 2, y: at.band + 3, width, height: at.bandHeight - 6, rx: 8 };
    return tag("rect", { ...box, ...look, "stroke-width": 1 + 2 * glow })
      + text(x, middle - 4, `layer ${layer + 1}`, CENTERED)
      + text(x, middle + 15, last ? last.staleness : "–", { anchor: "middle", size: 17, weight: 700 });
  });
  return text(at.left - 22, middle - 3, "latest", RIGHT) + text(at.left - 22, middle + 14, "staleness", RIGHT)
    + layers.join("");
}

/** Draw the queue, which batches enter at the top and leave at the bottom. Dragging its handle changes the slack. */
function drawQueue(m, x, pace, isResizable) {
  const bottom = TOP + HEIGHT - 2, top = bottom - SLOT * m.capacity - 3;
  const batches = m.ready.items.map((batch, k) => {
    const fallen = Math.min(1, (m.time - batch.since) / (0.25 * pace)) ** 2;
    return drawBatch(m, batch, x, top + (bottom - SLOT * (k + 0.5) - 1 - top) * fallen, SLOT / 2);
  });
  const handle = tag("rect", { x: x - 20, y: top - 3, width: 40, height: 6, rx: 3, fill: BLUE });
  const grip = tag("rect", { "data-on": "handle", x: x - 22, y: top - 12, width: 44, height: 30, "fill-opacity": 0 });
  const wall = `M ${x - 13} ${top} V ${bottom} H ${x + 13} V ${top}`;
  return text(x, top - 13, "queue", CENTERED) + tag("path", { d: wall, fill: "none", stroke: GREY, "stroke-width": 2 })
    + (isResizable ? handle : "") + batches.join("") + (isResizable ? grip : "");
}

// -- Comparison of the two simulations --------------------------------------------------------------------------------

const LINES = [
  { stroke: GREEN, "stroke-width": 2.5 },
  { stroke: "currentColor", "stroke-width": 1.5, "stroke-dasharray": "4 3" },
];
const BARS = [{ fill: GREEN }, { fill: "none", ...LINES[1] }];

/** Plot θ over the last `seconds`. A cross marks where a run diverged. */
function drawPlot(model, { x, y, width, height }, seconds) {
  const start = Math.max(0, model.time - seconds);
  const toX = (time) => Math.round(10 * (x + (width * Math.max(0, time - start)) / seconds)) / 10;
  const toY = (theta) => Math.round(10 * (y + (height / 2) * (1 - clamp(theta / LIMIT, -1, 1)))) / 10;
  const curves = model.machines.map((m, k) => {
    const path = m.path.slice(Math.max(0, m.path.findLastIndex(([time]) => time <= start)));
    const [time, theta] = path.at(-1), endX = toX(m.hasDiverged ? time : model.time), endY = toY(theta);
    const steps = path.map(([time, theta]) => `H ${toX(time)} V ${toY(theta)}`).join(" ");
    const cross = { d: `M ${endX - 5} ${endY - 5} l 10 10 m 0 -10 l -10 10`, stroke: LINES[k].stroke, "stroke-width": 3 };
    return tag("path", { d: `M ${x} ${toY(path[0][1])} ${steps} H ${endX}`, fill: "none", ...LINES[k] })
      + (m.hasDiverged ? tag("path", cross) : tag("circle", { cx: endX, cy: endY, r: 3.5, fill: LINES[k].stroke }));
  });
  const ticks = [-LIMIT, 0, LIMIT].map((theta) =>
    tag("line", { x1: x, x2: x + width, y1: toY(theta), y2: toY(theta), stroke: GREY, "stroke-opacity": 0.5 })
      + text(x - 9, toY(theta) + 4.5, String(theta).replace("-", "−"), RIGHT));
  const axisY = y + height + 21;
  return text(x - 26, y - 16, "Weight θ, with loss θ²/2", { weight: 650 }) + ticks.join("") + curves.join("")
    + text(x, axisY, Math.floor(start), SMALL) + text(x + width / 2, axisY, "time (s)", CENTERED)
    + text(x + width, axisY, Math.floor(start + seconds), RIGHT);
}

const swatch = (x, y, k) => tag("line", { x1: x, x2: x + 26, y1: y + 7, y2: y + 7, ...LINES[k] });

const drawLegend = (names, { x, y }) =>
  names.map((name, k) => swatch(x, y + 24 * k, k) + text(x + 34, y + 24 * k + 12, name)).join("");

const QUANTITIES = [
  { title: "Batches trained", of: (m) => m.done, digits: 0, least: 8 },
  { title: "Recent mean staleness", of: staleness, digits: 1, least: 2 },
];

/** Draw a bar chart per quantity. `predicted` holds [batches, staleness], each null if it was not asked for. */
function drawBars(model, at, predicted, narrow) {
  return QUANTITIES.map(({ title, of, digits, least }, c) => {
    const { x, y } = at.bars[c], values = model.machines.map(of), most = Math.max(least, ...values, predicted[c]);
    const toWidth = (value) => (at.barWidth * value) / most;
    const bars = values.map((value, k) =>
      (narrow ? swatch(2, y + 10 + 24 * k, k) : "")
        + tag("rect", { x, y: y + 10 + 24 * k, width: at.barWidth, height: 14, rx: 3, fill: GREY, "fill-opacity": 0.12 })
        + tag("rect", { x, y: y + 10 + 24 * k, width: toWidth(value), height: 14, rx: 3, ...BARS[k] })
        + text(x + at.barWidth + 12, y + 22 + 24 * k, value.toFixed(digits), { weight: 700 }));
    const markerX = x + toWidth(predicted[c]);
    const marker = tag("rect", { x: markerX - 2, y: y + 6, width: 4, height: 46, fill: ORANGE })
      + text(markerX, y + 67, "prediction", { ...CENTERED, weight: 650 });
    return text(x, y, title, { weight: 650 }) + bars.join("") + (predicted[c] === null ? "" : marker);
  }).join("");
}

// -- Figure definition ------------------------------------------------------------------------------------------------

const CONTROLS = {
  threads: { label: "Threads", low: 1, high: 8, step: 1 },
  passes: { label: "Show", options: { divided: "Decoupled threads", both: "Hogwild! threads" } },
  forward: { label: "Forward threads", low: 1, high: 4, step: 1 },
  backward: { label: "Backward threads", low: 1, high: 6, step: 1 },
  slack: { label: "Slack", low: 0, high: 8, step: 1 },
  update: { label: "Update", options: { layer: "Layer-wise", block: "Whole-model" } },
  beta: { label: "Backward time", low: 0.5, high: 4, step: 0.5, unit: "s" },
  rate: { label: "Learning rate", low: 0.1, high: 2, step: 0.1 },
};

/**
 * Create a figure that compares two simulations.
 *
 * @param start The controls to offer, as {name: initial value}.
 * @param pair Maps the settings to the `machine` arguments of the main simulation and the reference.
 * @param names Maps the settings to the labels of both simulations.
 * @param bet The prediction. Its `shown(guess, machines)` returns the `predicted` argument of `drawBars`.
 * @param preview See living.js. Add `isAlone: true` to its settings to omit the reference if it reveals the answer.
 */
export const createFigure = ({ start, pair, names, pace, bet, ...others }) => ({
  ...others,
  pace,
  lively: true,
  bet: { ...bet, at: start },
  controls: Object.entries(start).map(([name, value]) => ({ name, ...CONTROLS[name], value })),
  size: [820, 388],
  narrowSize: [360, 730],
  start: (settings) => ({ time: 0, machines: pair(settings).slice(0, settings.isAlone ? 1 : 2).map(machine) }),
  advance(model, seconds) {
    model.time += seconds;
    model.machines.forEach((m) => runTo(m, model.time));
  },
  draw(model, view) {
    const [m] = model.machines, at = arrange(m, view.narrow);
    const showsPrediction = model.time && view.guess !== null && (view.bet !== null || !view.told)
      && Object.entries(start).every(([name, value]) => view.settings[name] === value);
    const predicted = showsPrediction ? bet.shown(view.guess, model.machines) : [null, null];
    return text(2, 13, "A circle is a batch. Its number is its staleness.", SMALL)
      + text(at.left, at.top - 7, "input", SMALL) + text(at.right, at.top - 7, "loss", RIGHT)
      + m.threads.map((thread) => drawLane(m, thread, at, "update" in start)).join("") + drawLayers(m, at, pace)
      + (m.hogwild ? "" : drawQueue(m, at.queue, pace, "slack" in start))
      + drawPlot(model, at.plot, Math.ceil(bet.runs))
      + drawLegend(names(view.settings).slice(0, model.machines.length), at.legend)
      + drawBars(model, at, predicted, view.narrow);
  },
  say(model, { settings }) {
    if (!model.time) return "The threads are about to train a shared network with four layers.";
    const sentences = model.machines.map((m, k) => {
      const outcome = m.hasDiverged ? "diverged" : isNearMinimum(m) ? "is near the minimum" : "has not converged";
      return `${names(settings)[k]}: ${m.done} batches, staleness ${staleness(m).toFixed(1)}, θ ${outcome}.`;
    });
    return `After ${Math.floor(model.time)} s. ${sentences.join(" ")}`;
  },
  touch(model, { y }, { settings }) { // The queue's handle is at the same height in both layouts.
    const slack = clamp(Math.round((TOP + HEIGHT - 5 - y) / SLOT) - settings.forward, 0, CONTROLS.slack.high);
    return slack === settings.slack ? null : { settings: { slack } };
  },
});

const configure = ({ passes, ...settings }, hogwild) => ({ ...settings, slack: 1, hogwild });

export default createFigure({
  name: "Machine",
  title: "PD-ASGD and Hogwild! with the same number of threads",
  formerly: { Ablation: {} },
  start: { passes: "divided", forward: 2, backward: 4, update: "layer", beta: 2, rate: 0.4 },
  pair: (settings) => [true, false].map((first) => configure(settings, first === (settings.passes === "both"))),
  names: ({ passes, forward, backward, update }) => {
    const decoupled = `${update === "layer" ? "PD-ASGD" : "D-ASGD (whole-model)"}, F:B = ${forward}:${backward}`;
    const names = [decoupled, `${update === "layer" ? "Layer-wise " : ""}Hogwild!, ${forward + backward} threads`];
    return passes === "both" ? names.reverse() : names;
  },
  pace: 2,
  bet: {
    question: "A forward pass takes 1 s and a backward pass 2 s. PD-ASGD has two forward and four backward threads. "
      + "What is its throughput, as a percentage of that of six Hogwild! threads?",
    label: "Your prediction", low: 50, high: 250, step: 10, value: 150, unit: "%", runs: 24.5,
    shown: (guess, [, other]) => [(other.done * guess) / 100, null],
    outcome: (settings) =>
      (100 * countSteadyBatches(configure(settings, false))) / countSteadyBatches(configure(settings, true)),
  },
  preview: {
    at: { forward: 3, backward: 3, rate: 0.2 }, seconds: 22.7,
    caption: ["Example: six threads split evenly, three forward and three backward.",
      "With this split, the queue fills up and the forward threads are idle half of the time."],
  },
});
