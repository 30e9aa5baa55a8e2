// Lesson 04: gradient descent with stale gradients, drawn as a ball in a bowl. A map records the outcome of each trial.

import { BLUE, GREEN, GREY, ORANGE, PINK, clamp, range, tag, text } from "./living.js";

// -- Model ------------------------------------------------------------------------------------------------------------

const MOST = 20, LOW = 0.02, HIGH = 2.4; // Maximum workers and learning rate range of the map.
const ENDS = 8, BATCH = 1, HURRY = 0.17; // Seconds per trial and per initial batch; playback accelerates.
const OUT = 2.2, FALL = 0.9; // Position of the bowl's rim, and seconds that the ball takes to fall off it.
const TRIES = 80; // Number of recent trials that the map keeps.

/** Return the next weight, using the gradient that was computed workers - 1 updates ago. */
export const next = (path, workers, rate) => path.at(-1) - rate * path.at(-workers);

/** Return the long-run outcome: "converges", "diverges", or "oscillates" exactly at the stability limit. */
export function fate(workers, rate) {
  let path = Array(workers).fill(1);
  for (let period = 0; period < 20000; period++) {
    for (const _ of range(4 * workers)) path.push(next(path, workers, rate));
    path = path.slice(-4 * workers);
    const widest = Math.max(...path.map(Math.abs));
    if (widest < 0.01) return "converges";
    if (widest > 100) return "diverges";
  }
  return "oscillates";
}

/** Return the largest learning rate, to two decimals, at which the descent converges. */
const largest = (workers) => range(200).findLast((k) => fate(workers, k / 100) === "converges") / 100;

function startBall({ workers, rate, show }, data, before = null) {
  const same = before?.workers === workers && before.rate === rate;
  if (same && before.show !== show) return { ...before, show }; // Only the overlay changed: keep the trial.
  const seen = before && before.time >= 1 && !over(before); // Record an interrupted trial after one second.
  const tries = seen ? noted(before) : before?.tries ?? [];
  return { workers, rate, show, tries, time: 0, path: Array(workers).fill(1), updates: 0, out: null, done: ENDS };
}

const over = (m) => m.time >= ENDS;

function noted({ tries, workers, rate }) {
  const others = tries.filter((one) => one.workers !== workers || one.rate !== rate);
  return [...others, { workers, rate, fate: fate(workers, rate) }].slice(-TRIES);
}

/** Return the playback time at which `updates` updates are done. Each worker applies one per batch. */
const when = (m, updates) => Math.log(1 + (HURRY * BATCH * updates) / m.workers) / HURRY;

function advance(m, seconds) {
  if (over(m)) return;
  const until = Math.min(m.time + seconds, ENDS);
  while (m.done === ENDS && when(m, m.updates + 1) <= until + 1e-9) {
    m.path.push(next(m.path, m.workers, m.rate));
    m.updates += 1;
    const time = when(m, m.updates);
    if (Math.abs(m.path.at(-1)) > OUT) Object.assign(m, { out: time, done: time + FALL });
    else if (m.path.slice(-4 * m.workers).every((place) => Math.abs(place) < 0.02)) m.done = time; // Converged.
  }
  m.time = until >= m.done ? ENDS : until;
  if (over(m)) m.tries = noted(m);
}

// -- Drawing ----------------------------------------------------------------------------------------------------------

// The map is beside the bowl in the wide layout, and below it in the narrow one.
const WIDE = {
  map: { x: 478, y: 28, width: 330, height: 320 },
  bowl: { x: 212, y: 196, wide: 72, deep: 31 },
  trail: { y: 222, batch: 21 },
};
const NARROW = {
  map: { x: 42, y: 340, width: 312, height: 240 },
  bowl: { x: 180, y: 152, wide: 56, deep: 21 },
  trail: { y: 170, batch: 13 },
};
const BALL = 11, TRAIL_BATCHES = 8;
const INK = { stroke: "currentColor", "stroke-width": 2.5 }, MIDDLE = { anchor: "middle" }, SMALL = { size: 13 };

const getLayout = (view) => (view.narrow ? NARROW : WIDE);
const toX = (area, workers) => area.x + (area.width / MOST) * (workers - 0.5);
const toY = (area, rate) => area.y + (area.height * Math.log(HIGH / clamp(rate, LOW, HIGH))) / Math.log(HIGH / LOW);
const plural = (n, noun) => `${n} ${noun}${n === 1 ? "" : "s"}`;

/** Return the stability limit at the staleness workers - 1. */
const limit = (workers) => 2 * Math.sin(Math.PI / (4 * workers - 2));

function line(points, style) {
  const list = points.map((point) => point.map((at) => at.toFixed(1)).join(",")).join(" ");
  return tag("polyline", { points: list, fill: "none", "stroke-linejoin": "round", "stroke-linecap": "round", ...style });
}

function mark(x, y, outcome) {
  const dot = { cx: x, cy: y, r: 5.5, fill: outcome === "converges" ? BLUE : "none", stroke: BLUE, "stroke-width": 2 };
  const cross = { d: `M${x - 4.5} ${y - 4.5}l9 9m0 -9l-9 9`, stroke: ORANGE, "stroke-width": 3.5 };
  return outcome === "diverges" ? tag("path", cross) : tag("circle", dot);
}

const triangle = (x, y) => tag("path", { fill: GREEN, stroke: "currentColor", d: `M${x} ${y - 9}l8 15h-16z` });
const diamond = (x, y) => tag("path", { fill: PINK, stroke: "currentColor", d: `M${x} ${y - 9}l8 9l-8 9l-8 -9z` });

function drawLimit(area, legendY) {
  return line(range(8 * MOST - 7).map((k) => [toX(area, 1 + k / 8), toY(area, limit(1 + k / 8))]), INK)
    + line([[area.x, legendY - 5], [area.x + 20, legendY - 5]], INK) + text(area.x + 27, legendY, "limit", SMALL);
}

/** Draw a network's critical learning rates, scaled to match the quadratic's limit for one worker. */
function drawNetwork(area, legendY, data) {
  const series = (points, shape, x, name) => (points?.length
    ? shape(area.x + x, legendY - 5) + text(area.x + x + 13, legendY, name, SMALL)
      + points.map(([workers, share]) => shape(toX(area, workers), toY(area, 2 * share))).join("")
    : "");
  return series(data?.network, triangle, 78, "network (rescaled)") + series(data?.own, diamond, 238, "your run");
}

function drawMap(m, view) {
  const { settings, guess, told, bet, data } = view, area = getLayout(view).map;
  const isAsking = !told && bet === null, bottom = area.y + area.height, right = area.x + area.width, top = area.y - 12;
  const x = toX(area, m.workers), y = toY(area, isAsking ? guess ?? m.rate : m.rate);
  const note = !isAsking ? "" : guess === null ? text(x, y + 5, "?", MIDDLE) : text(x + 18, y + 5, "your prediction");
  const ticks = [1, 4, 8, 12, 16, 20].map((n) => text(toX(area, n) - (n === MOST ? 2 : 0), bottom + 18, n, MIDDLE)).concat(
    [0.02, 0.05, 0.1, 0.2, 0.5, 1, 2].map((rate) => text(area.x - 8, toY(area, rate) + 5, rate, { anchor: "end" })));
  return text(area.x - 38, top, "Learning rate η", { weight: 650 })
    + mark(right - 172, top - 5, "converges") + text(right - 162, top, "converges", SMALL)
    + mark(right - 72, top - 5, "diverges") + text(right - 62, top, "diverges", SMALL)
    + ticks.join("") + text(area.x + area.width / 2, bottom + 40, "Workers n (staleness τ = n − 1)", { ...MIDDLE, weight: 650 })
    + tag("g", { "data-on": "map" }, tag("rect", { ...area, rx: 4, fill: GREY, "fill-opacity": 0.1, stroke: GREY })
      + (settings.show === "tries" ? "" : drawLimit(area, bottom + 64))
      + m.tries.map((trial) => mark(toX(area, trial.workers), toY(area, trial.rate), trial.fate)).join("")
      + (settings.show === "network" ? drawNetwork(area, bottom + 64, data) : "")
      + tag("circle", { cx: x, cy: y, r: 11, fill: "none", ...INK }) + note);
}

/** Return the coordinates of weight `theta` on the bowl, raised by `lift` along the normal. */
function place(bowl, theta, lift = 0) {
  const slope = (2 * bowl.deep * theta) / bowl.wide, length = Math.hypot(1, slope);
  return [bowl.x + bowl.wide * theta - (lift * slope) / length, bowl.y - bowl.deep * theta ** 2 - lift / length];
}

/** Interpolate the weight between two updates. */
function interpolate(m) {
  const from = when(m, m.updates), part = clamp((m.time - from) / (when(m, m.updates + 1) - from), 0, 1);
  return m.path.at(-1) + part * (next(m.path, m.workers, m.rate) - m.path.at(-1));
}

/** Return the coordinates of a diverged ball as it falls over the rim. */
function fall(bowl, m) {
  const side = Math.sign(m.path.at(-1)), part = clamp((m.time - m.out) / FALL, 0, 1);
  const [x, y] = place(bowl, side * OUT, BALL);
  return [x + side * 40 * part, y + (bowl.y - BALL - y) * part ** 2 - 70 * part * (1 - part)];
}

/** Draw the gradient of the next update as a tangent at the weight where it was computed. */
function drawTangent(bowl, m) {
  const theta = m.path.at(-m.workers), [x, y] = place(bowl, theta);
  const tilt = (-2 * bowl.deep * theta) / bowl.wide, half = 24 / Math.hypot(1, tilt);
  return line([[x - half, y - half * tilt], [x + half, y + half * tilt]], { stroke: ORANGE, "stroke-width": 6 })
    + text(bowl.x, 80, `tangent: ${m.workers > 1 ? "stale" : "fresh"} gradient`, { ...MIDDLE, ...SMALL });
}

/** Draw the trajectory, newest point on top, and mark where the current gradient was computed. */
function drawTrail({ bowl, trail }, m, theta) {
  const fraction = m.out === null ? (Math.expm1(HURRY * m.time) / (HURRY * BATCH)) * m.workers - m.updates : 0;
  const age = (back) => (fraction + back) / m.workers; // In batches.
  const toPoint = ([at, age]) =>
    [bowl.x + bowl.wide * clamp(at, -OUT, OUT), trail.y + trail.batch * clamp(age, 0, TRAIL_BATCHES)];
  const visible = range(m.updates + 1).filter((back) => age(back) <= TRAIL_BATCHES);
  const points = [[theta, 0], ...visible.map((back) => [m.path.at(-1 - back), age(back)])];
  const curve = line(points.map(toPoint), { stroke: BLUE, "stroke-width": 2.5 })
    + text(bowl.x, trail.y + trail.batch * TRAIL_BATCHES + 20, "θ over time, newest at the top", { ...MIDDLE, ...SMALL });
  if (m.out !== null || m.workers === 1) return curve;
  const read = m.path.at(-m.workers), [x, y] = toPoint([read, age(m.workers - 1)]);
  return line([place(bowl, read), [x, y]], { stroke: ORANGE, "stroke-width": 1.5, "stroke-dasharray": "2 4" })
    + curve + tag("circle", { cx: x, cy: y, r: 4.5, fill: ORANGE });
}

function drawBowl(m, view) {
  const layout = getLayout(view), { bowl } = layout, hasDiverged = m.out !== null;
  const theta = hasDiverged ? clamp(m.path.at(-1), -OUT, OUT) : interpolate(m);
  const [cx, cy] = hasDiverged ? fall(bowl, m) : place(bowl, theta, BALL);
  return text(bowl.x, 16, `${plural(m.workers, "worker")}: staleness τ = ${m.workers - 1}`, { ...MIDDLE, size: 16, weight: 650 })
    + text(bowl.x, 58, "loss L(θ) = θ²/2", MIDDLE)
    + line(range(45).map((k) => place(bowl, (k - 22) / 10)), { ...INK, "stroke-width": 3 })
    + (hasDiverged ? "" : drawTangent(bowl, m)) + (m.updates ? drawTrail(layout, m, theta) : "")
    + tag("circle", { cx, cy, r: BALL, fill: hasDiverged ? ORANGE : BLUE });
}

// -- Description and input --------------------------------------------------------------------------------------------

const OUTCOMES = { // For a trial that ended early, and for one that was still oscillating when playback stopped.
  converges: ["converges", "converges slowly"],
  diverges: ["diverges", "diverges slowly"],
  oscillates: ["", "oscillates forever: this is exactly the stability limit"],
};

function say(m, { settings, told, data }) {
  const { workers, rate } = m, subject = `With ${plural(workers, "worker")}`;
  if (m.time === 0)
    return `A ball marks the weight on a quadratic loss. ${subject}, each gradient is ${plural(workers - 1, "update")} old.`;
  const outcome = OUTCOMES[fate(workers, rate)][m.done === ENDS ? 1 : 0];
  const result = `${subject} and learning rate ${rate.toFixed(2)}, gradient descent ${outcome}.`;
  if (!told) return result;
  if (settings.show === "network") {
    const [n, share] = data?.own?.at(-1) ?? data?.network?.find(([n]) => n === 8) ?? [];
    if (n) return `${result} Relative to one worker, the limit for ${n} workers is ${Math.round(50 * limit(n))}% on the `
      + `quadratic and ${Math.round(100 * share)}% for the network.`;
  }
  if (settings.show === "tries") return `${result} Click on the map to look for the stability limit.`;
  return `${result} The stability limit is 2 sin(π / (4τ + 2)) = ${limit(workers).toFixed(3)}.`;
}

const snap = (value, step) => Number((Math.round(value / step) * step).toFixed(2));

function touch(m, { x, y, on, phase }, view) {
  if (on !== "map" || phase === "drop") return null;
  const area = getLayout(view).map, rate = HIGH / (HIGH / LOW) ** clamp((y - area.y) / area.height, 0, 1);
  const settings = { workers: clamp(Math.ceil((MOST * (x - area.x)) / area.width), 1, MOST), rate: snap(rate, 0.01) };
  if (phase === "move" && settings.workers === m.workers && settings.rate === m.rate) return null;
  return { bet: clamp(snap(rate, 0.05), 0.05, 2), settings };
}

// Beyond three workers, the preview shows only learning rates outside the range of the prediction's slider.
const PREVIEW_TRIALS = range(MOST).flatMap((k) =>
  (k < 3 ? [0.025, 0.04, 0.07, 0.12, 0.2, 0.34, 0.9, 1.4, 2.1] : [0.025, 0.04, 2.1]).map((rate) => ({ workers: k + 1, rate })));
const RESULT_TRIALS = [1, 2, 4, 8, 12, 16, 20].flatMap((workers) =>
  [0.03, 0.06, 0.13, 0.3, 0.6, 1.3].map((rate) => ({ workers, rate })));

export default {
  name: "DelayMap",
  title: "Gradient descent with stale gradients",
  formerly: { StalenessLab: { tau: ["workers", (tau) => Number(tau) + 1], a: "rate" } },
  controls: [
    { name: "workers", label: "Workers", low: 1, high: MOST, step: 1, value: 8, unit: "" },
    { name: "rate", label: "Learning rate", low: LOW, high: HIGH, step: 0.01, value: 1, unit: "" },
    { name: "show", label: "Show", value: "tries",
      options: { tries: "your trials", law: "stability limit", network: "limit and network" } },
  ],
  bet: {
    question: "On the loss θ²/2, one worker converges with every learning rate below 2. With eight asynchronous workers, "
      + "each gradient is 7 updates old. What is the largest learning rate that still converges?",
    label: "Your prediction", low: 0.05, high: 2, step: 0.05, value: 1, unit: "", at: { workers: 8 }, sets: "rate",
    runs: ENDS, outcome: () => largest(8),
    shown: [...RESULT_TRIALS, { workers: 8, rate: 0.2, show: "law" }],
  },
  preview: {
    at: [...PREVIEW_TRIALS, { workers: 3, rate: 0.58 }], seconds: 5.2,
    caption: ["Example: with three workers, stale gradients make the weight oscillate.",
      "The map marks learning rates that converge or diverge. The limit for eight workers lies in the blank area."],
  },
  start: startBall,
  advance,
  ends: ENDS,
  pace: 1,
  lively: true,
  size: [820, 420],
  narrowSize: [360, 652],
  draw: (m, view) => drawMap(m, view) + drawBowl(m, view),
  say,
  touch,
};
