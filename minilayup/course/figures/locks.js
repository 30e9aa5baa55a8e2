// Lesson 12: the schedule of a network in four stages, one per core, as the reader removes its dependencies.
//
// The library computes the schedules: see bench/lessons/schedules.py.

import { BLUE, GREY, range, tag, text } from "./living.js";

const SECONDS = 9, STAGES = 4;

const METHODS = { // [display name, minilayup call]
  sgd: ["One core", "SGD()"],
  sync_pipeline: ["Backpropagation on four cores", "SyncPipeline(4)"],
  in_parts: ["Micro-batched pipeline", "SyncPipeline(4), micro_batches=8"],
  zero_bubble: ["Zero-bubble pipeline", "SyncPipeline(4, split=True), micro_batches=8"],
  pipedream: ["PipeDream", "Pipeline(4)"],
  live: ["PipeDream with live weights", "Pipeline(4, weights=\"live\")"],
  fa: ["Feedback alignment", "FeedbackAlignment()"],
  dfa: ["Direct feedback alignment", "DirectFeedbackAlignment(4)"],
  cdni: ["Synthetic gradients", "DNI(4)"],
  greedy: ["Greedy learning", "Greedy(4)"],
  bll: ["Block-local learning", "BLL(4)"],
  hogwild: ["Hogwild!", "Hogwild(4)"],
  pd_asgd: ["PD-ASGD", "PDASGD(1, 3)"],
  layup: ["LayUp", "LayUp(4)"],
};

const NOTES = { // Caveats for schedules that would be misleading without them.
  in_parts: "Each thin bar is an eighth of a batch. All three locks are still closed.",
  zero_bubble: "Each stage sends its input gradient first, and computes its weight gradients later.",
  fa: "Drawn with one core per stage. In minilayup, all stages share one thread.",
  cdni: "The next batch waits until the gradient predictors are trained, with or without a flush.",
};

const WHOLE = ["sgd", "hogwild", "pd_asgd", "layup"]; // In these methods, each core runs the whole network.

// The cards above the schedules: [control, label, meaning]. The first three are the locks of Jaderberg et al. (2017).
// Every method here is forward locked, so that card has no control. Stored State lines call the flush "forward".
const CARDS = [
  [null, "Forward lock", ["A stage waits for", "the earlier stages’", "forward passes"]],
  ["update", "Update lock", ["An update waits for", "the later stages’", "forward passes"]],
  ["backward", "Backward lock", ["An update waits for", "the later stages’", "backward passes"]],
  ["forward", "Pipeline flush", ["A batch waits until", "the previous one", "has finished"]],
  ["transport", "Weight transport", ["The backward pass", "uses the forward", "weight matrices"]],
];
const SWITCHES = CARDS.filter(([control]) => control);

const NONE = {
  update: "A backward-locked stage is also update locked. Open the backward lock too.",
  transport: "An error that skips the later stages cannot use their weights. Open weight transport too.",
  flush: "Stages that do not wait for later ones have no reason to hold up the next batch. Open the pipeline flush too.",
  here: "Feedback alignment could run in a pipeline, but minilayup does not implement that.",
};

// -- Model ------------------------------------------------------------------------------------------------------------

/** Return {method} for the method with the selected dependencies, or {none} with the reason why there is none. */
export function remains(settings) {
  const [update, backward, flush, transport] = SWITCHES.map(([control]) => settings[control] === "closed");
  if (backward && !update) return { none: NONE.update };
  if (!backward && update && transport) return { none: NONE.transport };
  if (!backward && transport) return { method: "cdni" }; // The next batch waits even without a flush.
  if (!backward && flush) return { none: NONE.flush };
  if (!backward) return { method: update ? "dfa" : "bll" };
  if (transport) return { method: flush ? "sync_pipeline" : "pipedream" };
  return flush ? { method: "fa" } : { none: NONE.here };
}

/** Return a method's schedule: its passes as `cells`, and the number of micro-batches in a batch. */
export const scheduleOf = (data, method) =>
  ({ method, cells: data.schedules[method], microBatches: data.microBatches[method] ?? 1 });

/** Count the finished backward passes, in units of one batch through all four stages. */
export function done({ cells, microBatches }, time) {
  const finished = cells.filter(([, kind, , , , ends]) => kind === "b" && ends <= time + 1e-6);
  return Math.floor(finished.length / (STAGES * microBatches));
}

/** Return the mean core utilization in percent. */
export function busy({ cells }, time) {
  const cores = new Set(cells.map(([lane]) => lane)).size;
  const worked = cells.reduce((sum, [, , , , begins, ends]) => sum + Math.max(0, Math.min(ends, time) - begins), 0);
  return time ? Math.round((100 * worked) / (cores * time)) : 0;
}

function start(settings, data) {
  const { method, none } = remains(settings);
  return { time: 0, none, upper: method && scheduleOf(data, method), lower: scheduleOf(data, settings.beside) };
}

const summarize = (schedule, time) => {
  const count = done(schedule, time);
  return `${count} batch${count === 1 ? "" : "es"} done, ${busy(schedule, time)}% utilization`;
};

// -- Drawing ----------------------------------------------------------------------------------------------------------

const LANE = 22, LINE = 16, LEFT = 58;
const VERSIONS = ["#0072B2", "#E69F00", "#CC79A7", "#009E73", "#56B4E9", "#D55E00"];
const textColorOn = (color) => (color === "#0072B2" ? "#fff" : "#000");

// A narrow screen splits the time axis into two strips, so that the batch numbers still fit into their cells.
const WIDE = { width: 820, letters: 120, strips: [[0, 9]], panels: [114, 275], key: 436, height: 442 };
const NARROW = { width: 360, letters: 50, strips: [[0, 4.5], [4.5, 9]], panels: [298, 622], key: 946, height: 986 };

const KEY = "Pale: forward pass. Solid: backward pass. Gray line: auxiliary network. Number: batch. Color: weight version.";

/** Draw a paragraph with at most `letters` characters per line. */
function paragraph(x, y, words, letters, options = {}) {
  const lines = words.match(new RegExp(`\\S.{0,${letters - 1}}(?= |$)`, "g")) ?? [];
  return lines.map((line, k) => text(x, y + LINE * k, line, { size: 13, ...options })).join("");
}

function card([control, label, meaning], k, { settings, told, narrow }) {
  const isClosed = !control || settings[control] === "closed", color = control && isClosed ? BLUE : GREY;
  const [x, y] = narrow ? [1 + 182 * (k % 2), 1 + 93 * Math.floor(k / 2)] : [1 + 165 * k, 1];
  const shackle = isClosed ? "M 10 21 v -6 a 5 5 0 0 1 10 0 v 6" : "M 10 21 v -11 a 5 5 0 0 1 10 0 v 3";
  const box = { width: narrow ? 176 : 158, height: 88, rx: 8, fill: color, "fill-opacity": isClosed ? 0.14 : 0,
    stroke: color, "stroke-width": isClosed ? 2 : 1, "stroke-dasharray": isClosed ? "none" : "5 4" };
  const pointer = told && control ? { "data-on": control, style: "cursor: pointer" } : {};
  return tag("g", { transform: `translate(${x} ${y})`, ...pointer }, tag("rect", box)
    + tag("path", { d: shackle, fill: "none", stroke: "currentColor", "stroke-width": 2.2 })
    + tag("rect", { x: 7, y: 20, width: 16, height: 12, rx: 2, fill: "currentColor" })
    + text(28, 18, label, { size: 13, weight: 650 })
    + text(28, 33, control ? settings[control] : "always closed", { size: 13 })
    + meaning.map((words, line) => text(8, 50 + 15 * line, words, { size: 13 })).join(""));
}

/** Draw the part of one pass that lies between the times `from` and `to`. */
function cell([lane, kind, batch, version, begins, ends], from, to, x, y) {
  const first = x(Math.max(begins, from)), full = x(Math.min(ends, to)) - first, isThin = x(ends) - x(begins) < 8;
  const gap = isThin ? 0.2 : 0.5, top = y + LANE * lane, color = VERSIONS[version % VERSIONS.length];
  const place = { x: (first + gap).toFixed(1), width: Math.max(0, full - 2 * gap).toFixed(1) };
  if (kind === "s") return tag("rect", { ...place, y: top + 9, height: 4, fill: GREY });

  const pale = isThin ? { "fill-opacity": 0.4 } : { "fill-opacity": 0.25, stroke: color, "stroke-width": 1.5 };
  const fill = kind === "f" ? "currentColor" : textColorOn(color);
  // Two digits are condensed to fit a cell that has room for only one.
  const fit = batch >= 9 && full <= 20 ? { textLength: (full - 3).toFixed(1), lengthAdjust: "spacingAndGlyphs" } : {};
  const font = { "text-anchor": "middle", "font-size": 13, "font-weight": 600, fill };
  const label = tag("text", { x: first + full / 2, y: top + 16, ...font, ...fit }, batch + 1);
  return tag("rect", { ...place, y: top + 2, height: LANE - 4, rx: isThin ? 0 : 2, fill: color, ...(kind === "f" ? pale : {}) })
    + (full > 11 ? label : "");
}

/** Draw the lanes and the time axis between the times `from` and `to`. */
function strip({ method, cells }, time, [from, to], rows, y, width) {
  const right = width - 12, x = (t) => LEFT + ((right - LEFT) * (t - from)) / (to - from), until = Math.min(time, to);
  const lanes = range(rows).map((k) =>
    text(1, y + LANE * k + 16, `${WHOLE.includes(method) ? "core" : "stage"} ${k + 1}`, { size: 13 })
    + tag("line", { x1: LEFT, x2: right, y1: y + LANE * (k + 1), y2: y + LANE * (k + 1), stroke: GREY, "stroke-opacity": 0.35 }));
  const ticks = range(SECONDS + 1).filter((t) => t >= from && t <= to)
    .map((t) => text(x(t), y + LANE * rows + 14, `${t} s`, { anchor: "middle", size: 13 }));
  const visible = cells.filter(([, , , , begins, ends]) => Math.max(begins, from) < Math.min(ends, until));
  return [...lanes, ...ticks, ...visible.map((one) => cell(one, from, until, x, y))].join("");
}

function describeMeasurement(method, data) {
  const row = data.measured[method];
  if (!row) return "";
  return `6 epochs: ${row.score.toFixed(1)}% accuracy, ${Math.round(row.seconds).toLocaleString("en-US")} s, ${row.MB.toFixed(1)} MB`;
}

function panel(schedule, time, y, { told, data, narrow }) {
  const { width, letters, strips } = narrow ? NARROW : WIDE, { method } = schedule, [name, call] = METHODS[method];
  const rows = method === "sgd" ? 1 : STAGES, stripHeight = LANE * rows + 20;
  const top = y + (narrow ? 22 : 6), bottom = top + stripHeight * strips.length + 11;
  const measured = told ? describeMeasurement(method, data) : "";
  // Each pair of texts shares a line on a wide screen, and takes two lines on a narrow one.
  const second = (line, words) =>
    narrow ? text(1, line + LINE, words, { size: 13 }) : text(width - 1, line, words, { anchor: "end", size: 13 });
  return text(1, y, name, { size: 15, weight: 650 }) + second(y, summarize(schedule, time))
    + strips.map((span, k) => strip(schedule, time, span, rows, top + stripHeight * k, width)).join("")
    + text(1, bottom, call, { size: 13 }) + second(bottom, measured)
    + paragraph(1, bottom + LINE * (narrow ? 2 : 1), NOTES[method] ?? "", letters);
}

function draw(m, view) {
  const { width, letters, panels: [upper, lower], key } = view.narrow ? NARROW : WIDE;
  const missing = () => text(width / 2, upper + 44, "No such method", { anchor: "middle", size: 18, weight: 650 })
    + paragraph(width / 2, upper + 68, m.none, letters, { anchor: "middle" });
  return CARDS.map((one, k) => card(one, k, view)).join("")
    + (m.upper ? panel(m.upper, m.time, upper, view) : missing())
    + panel(m.lower, m.time, lower, view)
    + paragraph(1, key, KEY, letters);
}

function say(m) {
  if (m.none) return `No method has this combination. ${m.none}`;
  if (!m.time) return "Above, a network in four stages with one core each. Below, a schedule to compare it with.";
  const results = [m.upper, m.lower].map((schedule) => `${METHODS[schedule.method][0]}: ${summarize(schedule, m.time)}.`);
  return `After ${Math.floor(m.time)} virtual seconds. ${results.join(" ")}`;
}

export default {
  name: "Locks",
  title: "One network on four cores",
  controls: [
    ...SWITCHES.map(([name, label]) => ({ name, label, value: "closed", options: { closed: "closed", open: "open" } })),
    { name: "beside", label: "Compare with", value: "sgd",
      options: Object.fromEntries(Object.entries(METHODS).map(([method, [name]]) => [method, name])) },
  ],
  bet: {
    question: "A network is split into four equal stages, each on its own core, and trained with plain backpropagation, "
      + "one batch at a time. What is the speedup over a single core?",
    label: "Your prediction", low: 1, high: 4, step: 0.5, value: 2.5, unit: "×", runs: SECONDS,
    at: { forward: "closed", update: "closed", backward: "closed", transport: "closed", beside: "sgd" },
    outcome: (settings, data) => done(scheduleOf(data, "sync_pipeline"), SECONDS) / done(scheduleOf(data, "sgd"), SECONDS),
  },
  preview: {
    at: { forward: "open", beside: "bll" }, seconds: SECONDS,
    caption: ["Example: two alternatives to ordinary backpropagation, PipeDream and block-local learning.",
      "Each timeline shows the forward and backward passes of four stages, with one core per stage."],
  },
  start,
  advance(m, seconds) {
    m.time += seconds;
  },
  ends: SECONDS,
  pace: 1.5,
  size: [WIDE.width, WIDE.height],
  narrowSize: [NARROW.width, NARROW.height],
  draw,
  say,
  touch: (m, { on, phase }, { settings }) =>
    phase === "tap" && on in settings ? { settings: { [on]: settings[on] === "closed" ? "open" : "closed" } } : null,
};
