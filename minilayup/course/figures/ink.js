// Lesson 08: gossip among eight replicas, drawn as drops. Blue ink traces worker 0's initial value.

import { BLUE, GREY, ORANGE, clamp, flag, flagAt, range, tag, text } from "./living.js";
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

const MIDDLE = { x: 410, y: 170 }, SIZE = 25, BAR = { left: 110, width: 600, y: 366 };
const RULES = {
  "one-sided push": ["The receiver mixes in a copy.", "The sender keeps what it has."],
  "pair average": ["The two swap halves."],
  "push-sum": ["The sender gives half of", "its drop to the receiver."],
};
const percent = (value, digits = value > 0 && value < 0.0995 ? 1 : 0) => `${(100 * value).toFixed(digits)} %`;

export function place(m, i) {
  if (m.graph === "star" && i === 0) return MIDDLE;
  const turn = 2 * Math.PI * (m.graph === "star" ? (i - 1) / (WORKERS - 1) : i / WORKERS);
  return { x: MIDDLE.x + 310 * Math.sin(turn), y: MIDDLE.y - 106 * Math.cos(turn) };
}

const CLEAR = [228, 241, 250], INK = [0, 114, 178]; // RGB.
const colour = (value) => `rgb(${CLEAR.map((clear, k) => Math.round(clear + value ** 0.7 * (INK[k] - clear))).join()})`;

function drop(x, y, mass, value) {
  const r = SIZE * Math.sqrt(mass), gloss = { cx: x - 0.4 * r, cy: y - 0.5 * r, rx: 0.26 * r, ry: 0.15 * r };
  return tag("circle", { cx: x, cy: y, r, fill: colour(value), stroke: BLUE, "stroke-width": 1.5 })
    + tag("ellipse", { ...gloss, transform: `rotate(-35 ${gloss.cx} ${gloss.cy})`, fill: "#fff", "fill-opacity": 0.7 });
}

/** Draw the messages in flight, and return the fraction of each drop that stays with its worker. */
function flight(m) {
  const [i, j] = m.turn, part = clamp((m.time - m.begins) / (m.ends - m.begins), 0, 1), home = Array(WORKERS).fill(1);
  const left = clamp(part / 0.15, 0, 1), way = clamp((part - 0.1) / 0.9, 0, 1), eased = way * way * (3 - 2 * way);
  const from = place(m, i), to = place(m, j), moving = [];
  const fly = (k, a, b) =>
    moving.push(drop(a.x + eased * (b.x - a.x), a.y + eased * (b.y - a.y), (m.masses[k] * left) / 2, m.values[k]));
  if (!part || m.ends - m.begins < SEEN) return { home, moving: "", poured: "" };
  fly(i, from, to);
  if (m.rule !== "one-sided push") home[i] -= left / 2;
  if (m.rule === "pair average") fly(j, to, from);
  if (m.rule !== "push-sum") home[j] -= left / 2;
  const poured = m.rule !== "one-sided push" ? "" // The half of the receiver that the copy replaces.
    : tag("g", { opacity: 1 - way }, drop(to.x, to.y + 70 * way * way, left / 2, m.values[j]));
  return { home, moving: moving.join(""), poured };
}

function worker(m, i, home) {
  const { x, y } = place(m, i), r = SIZE * Math.sqrt(m.masses[i]);
  const near = m.held && m.peers[m.held.from].includes(i); // The selected drop may be sent to this worker.
  return tag("g", { "data-on": i },
    (near ? tag("circle", { cx: x, cy: y, r: r + 7, fill: "none", stroke: ORANGE, "stroke-width": 3 }) : "")
    + drop(x, y, m.masses[i] * home, m.values[i]))
    + text(x, y < MIDDLE.y - 9 ? y - r - 11 : y + r + 21, `${i}: ${percent(m.values[i])}`, { anchor: "middle" });
}

function draw(m, view) {
  const { home, moving, poured } = flight(m), all = mean(m), { held } = m;
  const way = (i, j) => `M ${place(m, i).x} ${place(m, i).y} L ${place(m, j).x} ${place(m, j).y}`;
  const ways = m.peers.flatMap((peers, i) => peers.map((j) => way(i, j))).join(" ");
  const bar = { x: BAR.left, y: BAR.y, height: 18, rx: 3 }, fair = BAR.left + (BAR.width * FAIR) / 100;
  return tag("path", { d: ways, stroke: GREY, "stroke-opacity": 0.45, fill: "none" })
    + poured + range(WORKERS).map((i) => worker(m, i, home[i])).join("") + moving
    + (held?.x === undefined ? "" : drop(held.x, held.y, m.masses[held.from] / 2, m.values[held.from]))
    + RULES[m.rule].map((words, k) => text(0, 16 + 19 * k, words)).join("")
    + text(820, 16, `sends: ${m.sends + m.byHand}`, { anchor: "end" })
    + text(BAR.left, BAR.y - 10, `Ink in all eight together: ${percent(all, 1)}`, { weight: 650 })
    + text(BAR.left + BAR.width, BAR.y - 10, `line: ${FAIR} %, as at the start`, { anchor: "end" })
    + tag("rect", { ...bar, width: BAR.width, fill: "none", stroke: GREY })
    + tag("rect", { ...bar, width: BAR.width * all, fill: BLUE })
    + tag("line", { x1: fair, x2: fair, y1: BAR.y - 4, y2: BAR.y + 22, stroke: "currentColor", "stroke-width": 2 })
    + flag(view, BAR);
}

// -- Manual sends -----------------------------------------------------------------------------------------------------

function sendByHand(m, i, j) {
  m.held = null;
  if (!m.peers[i].includes(j)) return;
  exchange(m.rule, [m.values], m.masses, i, j);
  m.byHand += 1;
}

function touch(m, { x, y, on, phase }) {
  if (on === "flag") return { bet: flagAt(x, BAR) };
  m.held = { from: Number(on), x, y };
  const under = range(WORKERS).find((i) => Math.hypot(place(m, i).x - x, place(m, i).y - y) < 45);
  if (phase === "up") sendByHand(m, m.held.from, under);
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
  title: "Eight drops, and one of them is blue",
  formerly: { GossipGraph: {} },
  controls: [
    { name: "rule", label: "Rule", value: "one-sided push",
      options: Object.fromEntries(Object.keys(RULES).map((rule) => [rule, rule])) },
    { name: "graph", label: "Graph", value: "star",
      options: { star: "star", ring: "ring", complete: "all with all", exponential: "exponential" } },
    { name: "draw", label: "Draw", low: 1, high: 10, step: 1, value: 1 },
  ],
  bet: {
    question: "Worker 0, in the middle, is blue; the seven others are clear. Each time, a worker drawn at random sends "
      + "a copy of its colour to a neighbour, who mixes it half and half with its own. When all look "
      + "alike, how blue are they?",
    label: "Your bet", low: 0, high: 100, step: 1, value: 50, unit: "%",
    at: { rule: "one-sided push", graph: "star", draw: 1 }, runs: RUNS, outcome,
  },
  start,
  advance,
  pace: 1,
  size: [820, 410],
  draw,
  say: (m, { settings }) => {
    const sends = m.sends + m.byHand, low = Math.min(...m.values), high = Math.max(...m.values);
    return sends
      ? `After ${sends} send${sends > 1 ? "s" : ""} by ${settings.rule} the clearest drop is ${percent(low)} blue, `
        + `the bluest ${percent(high)}. All together are ${percent(mean(m), 1)} blue; at the start it was ${FAIR} %.`
      : "Worker 0’s drop is blue, the seven others are clear. To send by hand, drag a drop onto a neighbour; or "
        + "click on the picture and type 0 1.";
  },
  touch,
  key,
};
