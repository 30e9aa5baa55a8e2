// Lesson 12: the schedule of a network in four blocks, one per core, as the reader removes backpropagation's locks.
//
// The library computes the schedules: see schedules.py.

import { BLUE, GREY, range, tag, text } from "./living.js";

const SECONDS = 9, BLOCKS = 4;

const METHODS = { // [display name, minilayup call]
  sgd: ["One core alone", "SGD()"],
  sync_pipeline: ["Backpropagation, a core a block", "SyncPipeline(4)"],
  in_parts: ["Backpropagation, batches in four parts", "SyncPipeline(4), micro_batches=4"],
  zero_bubble: ["Backpropagation, way back in two halves", "SyncPipeline(4, split=True), micro_batches=4"],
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
  in_parts: "Here four batches make a large one, in four parts; then the weights change.",
  zero_bubble: "Each batch comes back twice: first for the errors, then for the weights.",
  fa: "Drawn as if each block had a core of its own. In minilayup all share one.",
  cdni: "Each teacher learns from what the next block finds, and the next batch waits for that.",
};

const PARTS = ["in_parts", "zero_bubble"]; // Accuracy and memory were not measured with micro-batches.

const WHOLE = ["sgd", "hogwild", "pd_asgd", "layup"]; // In these methods, each core runs the whole network.

const LOCKS = {
  forward: ["Forward lock", "The next batch begins only", "when this one is done"],
  update: ["Update lock", "A block learns only when", "the loss is known"],
  backward: ["Backward lock", "A block learns only after", "all later blocks"],
  transport: ["Weight transport", "Errors go back through the", "weights of the way forward"],
};

const NONE = {
  update: "A block that learns after all later blocks learns after the loss, too: open the backward lock as well.",
  transport: "Errors that skip the later blocks cannot go through their weights: open weight transport as well.",
  forward: "Blocks that do not wait for later ones need not hold up the next batch: open the forward lock as well.",
  here: "Feedback alignment in a pipeline would work; minilayup has none.",
};

// -- Model ------------------------------------------------------------------------------------------------------------

/** Return {method} for the method with the selected locks, or {none} with the reason why there is none. */
export function remains(settings) {
  const [forward, update, backward, transport] = Object.keys(LOCKS).map((lock) => settings[lock] === "closed");
  if (backward && !update) return { none: NONE.update };
  if (!backward && update && transport) return { none: NONE.transport };
  if (!backward && transport) return { method: "cdni" }; // The next batch waits even without the forward lock.
  if (!backward && forward) return { none: NONE.forward };
  if (!backward) return { method: update ? "dfa" : "bll" };
  if (transport) return { method: forward ? "sync_pipeline" : "pipedream" };
  return forward ? { method: "fa" } : { none: NONE.here };
}

const cellsOf = (data, method) => data?.schedules[method] ?? [];

/** Count the batches whose backward pass has finished in all four blocks. */
export const done = (cells, time) =>
  Math.floor(cells.filter(([, kind, , , , ends]) => kind === "b" && ends <= time + 1e-6).length / BLOCKS);

/** Return the mean core utilization in percent. */
export function busy(cells, time) {
  const cores = new Set(cells.map(([lane]) => lane)).size;
  const worked = cells.reduce((sum, [, , , , begins, ends]) => sum + Math.max(0, Math.min(ends, time) - begins), 0);
  return time && cores ? Math.round((100 * worked) / (cores * time)) : 0;
}

const start = (settings, data) => {
  const found = remains(settings);
  return { time: 0, ...found, cells: cellsOf(data, found.method), beside: cellsOf(data, settings.beside) };
};

// -- Drawing ----------------------------------------------------------------------------------------------------------

const LEFT = 66, WIDE = 744, HIGH = 26, UPPER = 120, LOWER = 272;
const VERSIONS = ["#0072B2", "#E69F00", "#CC79A7", "#009E73", "#56B4E9", "#D55E00"];
const on = (colour) => (colour === "#0072B2" ? "#fff" : "#000"); // A legible text color for this background.

const KEY = [
  "A number is a batch: pale on its way forward, full on its way back. A grey line: a block's teacher computes.",
  "Each colour is a version of the weights. Where both ways have one colour, they have met the same weights.",
];

const x = (time) => LEFT + (WIDE * time) / SECONDS;

function padlock(lock, k, closed, told) {
  const [name, ...meaning] = LOCKS[lock], left = 4 + 205 * k, colour = closed ? BLUE : GREY;
  const shackle = closed ? "M 15 27 v -7 a 6 6 0 0 1 12 0 v 7" : "M 15 27 v -11 a 6 6 0 0 1 12 0 v 3";
  const box = { width: 197, height: 76, rx: 8, fill: colour, "fill-opacity": closed ? 0.14 : 0, stroke: colour,
    "stroke-width": closed ? 2 : 1, "stroke-dasharray": closed ? "none" : "5 4" };
  const hand = told ? { "data-on": lock, style: "cursor: pointer; touch-action: manipulation" } : {};
  return tag("g", { transform: `translate(${left} 2)`, ...hand }, tag("rect", box)
    + tag("path", { d: shackle, fill: "none", stroke: "currentColor", "stroke-width": 2.5 })
    + tag("rect", { x: 11, y: 26, width: 20, height: 14, rx: 2, fill: "currentColor" })
    + text(42, 24, name, { size: 15, weight: 650 }) + text(42, 40, closed ? "closed" : "open", { size: 13 })
    + meaning.map((words, line) => text(11, 56 + 14 * line, words, { size: 13 })).join(""));
}

/** Draw one block's pass: pale for forward, solid for backward, and a line for auxiliary computation. */
function cell([lane, kind, batch, version, begins, ends], time, y) {
  const left = x(begins) + 0.5, width = Math.max(0, x(Math.min(ends, time)) - left - 0.5);
  const top = y + HIGH * lane, colour = VERSIONS[version % VERSIONS.length];
  if (kind === "s") return tag("rect", { x: left, y: top + 10, width, height: 4, fill: GREY });
  const look = kind === "f" ? { fill: colour, "fill-opacity": 0.25, stroke: colour, "stroke-width": 1.5 } : { fill: colour };
  const words = text((x(begins) + x(ends)) / 2, top + 17, batch + 1,
    { anchor: "middle", size: 13, weight: 600, fill: kind === "f" ? "currentColor" : on(colour) });
  return tag("rect", { x: left, y: top + 2, width, height: HIGH - 5, rx: 2, ...look })
    + (time >= ends && width > 15 ? words : "");
}

function lanes(method, cells, { time }, y, measured) {
  const [name, call] = METHODS[method], lane = WHOLE.includes(method) ? "core" : "block";
  const row = PARTS.includes(method) ? null : measured?.[method];
  const learnt = row ? `${row.score.toFixed(1)} % right, ${row.MB.toFixed(1)} MB · ` : "";
  const count = done(cells, time), rows = method === "sgd" ? 1 : BLOCKS;
  return text(4, y - 10, name, { size: 15, weight: 650 })
    + text(812, y - 10, `${learnt}${count} batch${count === 1 ? "" : "es"} done, cores busy ${busy(cells, time)} %`,
      { anchor: "end" })
    + range(rows).map((k) =>
      text(4, y + HIGH * k + 17, `${lane} ${k + 1}`, { size: 13 })
        + tag("line", { x1: LEFT, x2: LEFT + WIDE, y1: y + HIGH * (k + 1) - 1, y2: y + HIGH * (k + 1) - 1, stroke: GREY,
          "stroke-opacity": 0.35 })).join("")
    + cells.filter(([, , , , begins]) => begins < time).map((one) => cell(one, time, y)).join("")
    + text(4, y + HIGH * rows + 13, NOTES[method] ?? "", { size: 13 })
    + text(LEFT + WIDE, y + HIGH * rows + 13, call, { anchor: "end", size: 13 });
}

const draw = (m, { settings, told, data }) =>
  Object.keys(LOCKS).map((lock, k) => padlock(lock, k, settings[lock] === "closed", told)).join("")
  + (m.method ? lanes(m.method, m.cells, m, UPPER, told && data?.measured)
    : text(410, UPPER + 40, "No method here", { anchor: "middle", size: 20, weight: 700 })
      + text(410, UPPER + 66, m.none, { anchor: "middle" }))
  + lanes(settings.beside, m.beside, m, LOWER, told && data?.measured)
  + KEY.map((words, line) => text(4, LOWER + 138 + 17 * line, words, { size: 13 })).join("");

function say(m, { settings }) {
  if (m.none) return `No method here has these locks. ${m.none}`;
  if (!m.time) return "A network in four blocks, each on a core of its own, and below it one core that has all four.";
  const told = [[m.method, m.cells], [settings.beside, m.beside]].map(([method, cells]) =>
    `${METHODS[method][0]}: ${done(cells, m.time)} batches done, cores busy ${busy(cells, m.time)} % of the time.`
    + (NOTES[method] ? ` ${NOTES[method]}` : ""));
  return `After ${Math.floor(m.time)} s. ${told.join(" ")}`;
}

const states = { closed: "closed", open: "open" };

export default {
  name: "Locks",
  title: "Four cores, and four locks",
  controls: [
    ...Object.entries(LOCKS).map(([name, [label]]) => ({ name, label, value: "closed", options: states })),
    { name: "beside", label: "Below", value: "sgd",
      options: Object.fromEntries(Object.entries(METHODS).map(([method, [name]]) => [method, name])) },
  ],
  bet: {
    question: "A network is cut into four blocks, and each gets a core of its own. They train with plain backpropagation. How "
      + "many times as many batches as one core alone do the four cores finish?",
    label: "Your bet", low: 1, high: 4, step: 0.5, value: 2.5, unit: "times", runs: SECONDS,
    at: { forward: "closed", update: "closed", backward: "closed", transport: "closed", beside: "sgd" },
    outcome: (settings, data) => done(cellsOf(data, "sync_pipeline"), SECONDS) / done(cellsOf(data, "sgd"), SECONDS),
  },
  start,
  advance(m, seconds) {
    m.time += seconds;
  },
  ends: SECONDS,
  pace: 1.5,
  size: [820, LOWER + 162],
  draw,
  say,
  touch: (m, { on: lock, phase }, { settings }) =>
    phase === "up" && lock in LOCKS ? { settings: { [lock]: settings[lock] === "closed" ? "open" : "closed" } } : null,
};
