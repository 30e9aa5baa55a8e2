// Lesson 08: gossip among eight replicas, drawn as drops whose color shows their value.

import { BLUE, GREY, ORANGE, clamp, flag, flagAt, massRadius, range, tag, text } from "./living.js";
import { draws } from "./random.js";

// -- Model ------------------------------------------------------------------------------------------------------------

const WORKERS = 8, FAIR = 100 / WORKERS;
const SEED = 165; // Chosen so that the first run on a star ends at the expected value, 2%.
const GRAIN = 2 ** -30, LEAST = 1e-6; // Resolution of push-sum weights, and the smallest weight that is sent.

/** Return the peers that each worker may send to. */
export const peersOf = (graph, n) =>
  range(n).map((i) => ({
    star: () => (i ? [0] : range(n).slice(1)),
    ring: () => [(i + n - 1) % n, (i + 1) % n],
    complete: () => range(n).filter((j) => j !== i),
    exponential: () => [1, 2, 4].map((hop) => (i + hop) % n),
  })[graph]());

/**
 * Apply one send from worker i to worker j in place, using the named exchange rule.
 *
 * @param rows The exchanged quantities, each an array with one value per worker.
 * @param masses Each worker's push-sum weight. The other rules leave it unchanged.
 */
export function exchange(rule, rows, masses, i, j) {
  let share = 0.5; // Fraction of the distance that the receiver moves toward the sender.
  if (rule === "push-sum") {
    const half = Math.floor(masses[i] / 2 / GRAIN) * GRAIN;
    if (half < LEAST) return;
    masses[i] -= half;
    masses[j] += half;
    share = half / masses[j];
  }
  for (const row of rows) {
    const apart = row[i] - row[j];
    row[j] += apart * share;
    if (rule === "pair average") row[i] -= apart / 2;
  }
}

/** Return the weighted mean of all replicas. */
export const mean = (m) => m.values.reduce((sum, value, i) => sum + value * m.masses[i], 0) / m.values.length;

// The first sends are slow enough to follow. Later ones speed up until the replicas agree.
const MANY = 250, SEEN = 0.1, lasts = (sends) => (sends < MANY ? Math.max(0.025, 1.3 * 0.82 ** sends) : 1.3);
const RUNS = range(MANY).reduce((sum, sends) => sum + lasts(sends), 0);

function start({ rule, graph, draw }) {
  const values = range(WORKERS).map((i) => (i ? 0 : 1)), masses = Array(WORKERS).fill(1);
  const peers = peersOf(graph, WORKERS), random = draws(draw + SEED);
  return next({ rule, graph, peers, random, values, masses, time: 0, ends: 0, sends: 0, byHand: 0, held: null });
}

function next(m) {
  const pick = (among) => among[Math.floor(m.random() * among.length)], i = pick(range(WORKERS));
  m.turn = [i, pick(m.peers[i])];
  m.begins = m.ends;
  m.ends += lasts(m.sends);
  return m;
}

function advance(m, seconds) {
  m.time += seconds;
  while (m.ends <= m.time + 1e-9) {
    exchange(m.rule, [m.values], m.masses, ...m.turn);
    m.sends += 1;
    next(m);
  }
}

function outcome(settings) {
  const m = start(settings);
  advance(m, RUNS);
  return Math.round(100 * mean(m));
}

// -- Drawing ----------------------------------------------------------------------------------------------------------

// `radius` is that of a drop with a push-sum weight of 1. A drop that holds all the weight is twice as wide.
const WIDE = { width: 820, center: { x: 410, y: 180 }, rx: 310, ry: 104, radius: 23, countY: 16,
  bar: { left: 110, width: 600, y: 378 } };
const NARROW = { width: 360, center: { x: 180, y: 228 }, rx: 130, ry: 130, radius: 18, countY: 54,
  bar: { left: 66, width: 228, y: 462 } };
const getLayout = (view) => (view.narrow ? NARROW : WIDE);

const RULES = {
  "one-sided push": { label: "one-sided push", caption: ["The receiver moves to the midpoint.", "The sender does not change."] },
  "pair average": { label: "pairwise averaging", caption: ["Both workers move to the midpoint."] },
  "push-sum": { label: "push-sum", caption: ["The sender gives away half of its mass.", "A circle’s size shows its mass."] },
};
const percent = (value) => `${Number((100 * value).toFixed(1))}%`; // One decimal, because the initial mean is 12.5%.

/** Return the position of worker i. */
export function place(m, i, view = {}) {
  const { center, rx, ry } = getLayout(view);
  if (m.graph === "star" && i === 0) return center;
  const turn = 2 * Math.PI * (m.graph === "star" ? (i - 1) / (WORKERS - 1) : i / WORKERS);
  return { x: center.x + rx * Math.sin(turn), y: center.y - ry * Math.cos(turn) };
}

const CLEAR = [228, 241, 250], INK = [0, 114, 178]; // RGB.
const color = (value) => `rgb(${CLEAR.map((clear, k) => Math.round(clear + value ** 0.7 * (INK[k] - clear))).join()})`;
const getRadius = (mass, view) => massRadius(getLayout(view).radius, mass);

/** Draw the fraction `part` of a drop. */
function drop({ x, y }, mass, part, value, view) {
  const r = getRadius(mass, view) * Math.cbrt(part), gloss = { cx: x - 0.4 * r, cy: y - 0.5 * r, rx: 0.26 * r, ry: 0.15 * r };
  return tag("circle", { cx: x, cy: y, r, fill: color(value), stroke: BLUE, "stroke-width": 1.5 })
    + tag("ellipse", { ...gloss, transform: `rotate(-35 ${gloss.cx} ${gloss.cy})`, fill: "#fff", "fill-opacity": 0.7 });
}

/** Draw the messages in flight, and return the fraction of each drop that stays with its worker. */
function flight(m, view) {
  const [i, j] = m.turn, part = clamp((m.time - m.begins) / (m.ends - m.begins), 0, 1), home = Array(WORKERS).fill(1);
  if (!part || m.ends - m.begins < SEEN) return { home, moving: "", discarded: "" };

  const left = clamp(part / 0.15, 0, 1), way = clamp((part - 0.1) / 0.9, 0, 1), eased = way * way * (3 - 2 * way);
  const from = place(m, i, view), to = place(m, j, view);
  const fly = (k, a, b) =>
    drop({ x: a.x + eased * (b.x - a.x), y: a.y + eased * (b.y - a.y) }, m.masses[k], left / 2, m.values[k], view);
  const moving = fly(i, from, to) + (m.rule === "pair average" ? fly(j, to, from) : "");
  if (m.rule !== "one-sided push") home[i] -= left / 2;
  if (m.rule !== "push-sum") home[j] -= left / 2;
  const discarded = m.rule !== "one-sided push" ? "" // The half of the receiver that the copy replaces.
    : tag("g", { opacity: 1 - way }, drop({ x: to.x, y: to.y + 60 * way * way }, 1, left / 2, m.values[j], view));
  return { home, moving, discarded };
}

function worker(m, i, home, view) {
  const { x, y } = place(m, i, view), r = getRadius(m.masses[i], view);
  const isTarget = m.held && m.peers[m.held.from].includes(i); // The selected worker may send to this one.
  const labelY = y < getLayout(view).center.y - 9 ? y - r - 10 : y + r + 20;
  return tag("g", { "data-on": i },
    (isTarget ? tag("circle", { cx: x, cy: y, r: r + 6, fill: "none", stroke: ORANGE, "stroke-width": 3 }) : "")
    + drop({ x, y }, m.masses[i], home, m.values[i], view))
    + text(x, labelY, `${i}: ${percent(m.values[i])}`, { anchor: "middle" });
}

/** Draw the mean of the replicas as a bar, with a line at its initial value. */
function meanBar(m, view) {
  const { bar } = getLayout(view), box = { x: bar.left, y: bar.y, height: 18, rx: 3 };
  const initial = bar.left + (bar.width * FAIR) / 100, note = `line: initial mean, ${FAIR}%`;
  const name = m.rule === "push-sum" ? "Mass-weighted mean" : "Mean of the replicas";
  return text(bar.left, bar.y - (view.narrow ? 28 : 10), `${name}: ${percent(mean(m))}`, { weight: 650 })
    + (view.narrow ? text(bar.left, bar.y - 10, note) : text(bar.left + bar.width, bar.y - 10, note, { anchor: "end" }))
    + tag("rect", { ...box, width: bar.width, fill: "none", stroke: GREY })
    + tag("rect", { ...box, width: bar.width * mean(m), fill: BLUE })
    + tag("line", { x1: initial, x2: initial, y1: bar.y - 4, y2: bar.y + 22, stroke: "currentColor", "stroke-width": 2 })
    + flag(view, bar);
}

function draw(m, view) {
  const { home, moving, discarded } = flight(m, view), { width, countY } = getLayout(view), { held } = m;
  const point = (i) => `${place(m, i, view).x} ${place(m, i, view).y}`;
  const edges = m.peers.flatMap((peers, i) => peers.map((j) => `M ${point(i)} L ${point(j)}`)).join(" ");
  return tag("path", { d: edges, stroke: GREY, "stroke-opacity": 0.45, fill: "none" })
    + discarded + range(WORKERS).map((i) => worker(m, i, home[i], view)).join("") + moving
    + (held?.x === undefined ? "" : drop(held, m.masses[held.from], 0.5, m.values[held.from], view))
    + RULES[m.rule].caption.map((words, k) => text(1, 16 + 19 * k, words)).join("")
    + text(width - 1, countY, `exchanges: ${m.sends + m.byHand}`, { anchor: "end" })
    + meanBar(m, view);
}

// -- Manual sends -----------------------------------------------------------------------------------------------------

function sendByHand(m, i, j) {
  m.held = null;
  if (!m.peers[i].includes(j)) return;
  exchange(m.rule, [m.values], m.masses, i, j);
  m.byHand += 1;
}

function touch(m, { x, y, on, phase }, view) {
  if (on === "flag") return { bet: flagAt(x, getLayout(view).bar) };
  m.held = { from: Number(on), x, y };
  const under = range(WORKERS).find((i) => Math.hypot(place(m, i, view).x - x, place(m, i, view).y - y) < 45);
  if (phase !== "move") sendByHand(m, m.held.from, under);
  return true;
}

/** Handle a manual send, typed as two digits: the sender, then the receiver. */
function key(m, pressed) {
  if (pressed === " ") return true; // Accept a space between the digits, which would otherwise scroll the page.
  if (!/^[0-7]$/.test(pressed)) return false;
  if (m.held) sendByHand(m, m.held.from, Number(pressed));
  else m.held = { from: Number(pressed) };
  return true;
}

export default {
  name: "Ink",
  title: "Which value does gossip converge to?",
  formerly: { GossipGraph: {} },
  controls: [
    { name: "rule", label: "Exchange rule", value: "one-sided push",
      options: Object.fromEntries(Object.entries(RULES).map(([rule, { label }]) => [rule, label])) },
    { name: "graph", label: "Topology", value: "star",
      options: { star: "star", ring: "ring", complete: "complete", exponential: "exponential" } },
    { name: "draw", label: "Seed", low: 1, high: 10, step: 1, value: 1 },
  ],
  bet: {
    question: "Worker 0 holds the value 100%, and the others 0%. Repeatedly, a random worker sends its value to a random "
      + "neighbor, which averages it with its own. Where do the values end up?",
    label: "Your prediction", low: 0, high: 100, step: 1, value: 50, unit: "%",
    at: { rule: "one-sided push", graph: "star", draw: 1 }, runs: RUNS, outcome,
  },
  preview: {
    at: { rule: "pair average", graph: "complete", draw: 2 }, seconds: 5.56,
    caption: ["Example: the first few exchanges among eight workers that average in pairs.",
      "Worker 0 started at 100% and the others at 0%. Two messages are in flight between workers 0 and 5."],
  },
  start,
  advance,
  pace: 1,
  size: [WIDE.width, 424],
  narrowSize: [NARROW.width, 508],
  draw,
  say: (m) => {
    const sends = m.sends + m.byHand, low = Math.min(...m.values), high = Math.max(...m.values);
    const values = percent(low) === percent(high) ? `all values are ${percent(low)}`
      : `the values range from ${percent(low)} to ${percent(high)}`;
    return sends
      ? `After ${sends} exchange${sends > 1 ? "s" : ""} with ${RULES[m.rule].label}, ${values}. `
        + `Their ${m.rule === "push-sum" ? "mass-weighted " : ""}mean is `
        + `${percent(mean(m))}, and started at ${FAIR}%.`
      : "Worker 0 starts at 100% (blue) and the other seven at 0%. To send a value yourself, drag a worker onto a "
        + "neighbor, or click the plot and type the two workers’ numbers.";
  },
  touch,
  key,
};
