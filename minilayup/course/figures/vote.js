// Lesson 09: how much each of four gossiping workers contributes to the averaged model when one is a straggler.

import { exchange } from "./ink.js";
import { BLUE, GREEN, GREY, ORANGE, PINK, clamp, massRadius, percent, range, tag, text } from "./living.js";
import { draws } from "./random.js";

// -- Model ------------------------------------------------------------------------------------------------------------

const WORKERS = 4, SLOW = 3, BATCH = 3; // SLOW is the straggler's index. A batch takes 1 s forward, 2 s backward.
const AVERAGE = "pair average", RELAXED = "relaxed push-sum", DIVIDED = "push-sum, divided step";
const RELAXATION = 0.2; // As in gossip.py.

/** Add one step ("vote") of worker i to its replica, then exchange with peer j. */
export function step(m, i, j) {
  m.votes[i][i] += m.rule === DIVIDED ? 1 / m.masses[i] : 1;
  m.made[i] += 1;
  exchange(m.rule === AVERAGE ? AVERAGE : "push-sum", m.votes, m.masses, i, j);
  if (m.rule === RELAXED) for (const k of [i, j]) m.masses[k] += RELAXATION * (1 - m.masses[k]);
}

/** Return each worker's effective steps in the averaged model. They equal its actual steps if each counts once. */
export const counted = (m) =>
  m.votes.map((row) => row.reduce((sum, votes, i) => sum + votes * (m.rule === RELAXED ? 1 : m.masses[i]), 0));

/** Normalize numbers so that they sum to 1. */
const shares = (numbers) => {
  const sum = numbers.reduce((a, b) => a + b);
  return numbers.map((number) => (sum ? number / sum : 0));
};

function start({ slow, rule }) {
  const lasts = range(WORKERS).map((i) => (i === SLOW ? slow * BATCH : BATCH)), none = () => Array(WORKERS).fill(0);
  // votes[i][j] is the amount of worker i's steps in replica j.
  return { rule, lasts, ends: [...lasts], votes: range(WORKERS).map(none), masses: Array(WORKERS).fill(1), made: none(),
    random: draws(1), time: 0, flights: [] };
}

/** Convert playback time to simulated seconds. It starts slowly to show single steps, then accelerates. */
export const clock = (time) => 1.5 * time + 0.25 * time ** 2;
const RUNS = 12.8; // Playback seconds until the fast workers have made 20 steps.

function advance(m, seconds) {
  m.time += seconds;
  for (;;) {
    const at = Math.min(...m.ends), i = m.ends.indexOf(at);
    if (at > clock(m.time) + 1e-9) break;
    const j = (i + 1 + Math.floor(m.random() * (WORKERS - 1))) % WORKERS;
    m.flights = m.flights.filter((flight) => flight.at > at - FLIGHT);
    m.flights.push({ at, i, j, there: column(m, i), back: column(m, j) });
    step(m, i, j);
    m.ends[i] += m.lasts[i];
  }
  return m;
}

const column = (m, i) => shares(m.votes.map((row) => row[i]));

const outcome = (settings) => Math.round(100 * shares(counted(advance(start(settings), RUNS)))[SLOW]);

// -- Drawing ----------------------------------------------------------------------------------------------------------

// `radius` is that of a replica with a push-sum weight of 1.
const WIDE = { mean: { x: 410, y: 205, r: 96 }, headingY: 44, radius: 36,
  places: [[130, 76], [690, 76], [130, 268], [690, 268]] };
const NARROW = { mean: { x: 180, y: 482, r: 80 }, headingY: 346, radius: 28,
  places: [[88, 60], [272, 60], [88, 220], [272, 220]] };
const getLayout = (view) => (view.narrow ? NARROW : WIDE);

const RULES = { [AVERAGE]: "pairwise averaging", "push-sum": "push-sum", [RELAXED]: RELAXED,
  [DIVIDED]: "push-sum, step ÷ mass" };
const COLORS = [BLUE, GREEN, PINK, ORANGE];
const FLIGHT = 1.2; // Simulated seconds for which an exchange is animated.
const HURRIED = 12; // Playback seconds after which exchanges are too fast to animate.
const SLICE_ORDER = [SLOW, 0, 1, 2]; // The straggler's slice starts at the top.
const MIN_LABELED_ARC = 15; // Pixels of arc that a slice needs for its worker's number.

const at = (x, y, r, part) => [x + r * Math.sin(2 * Math.PI * part), y - r * Math.cos(2 * Math.PI * part)];

/** Draw an arc between two fractions of a turn, or a pie slice if it is filled. */
function arc(x, y, r, from, to, looks) {
  if (to - from > 0.9999) return tag("circle", { cx: x, cy: y, r, ...looks });
  const begin = at(x, y, r, from).join(" "), end = at(x, y, r, to).join(" ");
  const way = `${begin} A ${r} ${r} 0 ${to - from > 0.5 ? 1 : 0} 1 ${end}`;
  return tag("path", { d: looks.fill === "none" ? `M ${way}` : `M ${x} ${y} L ${way} Z`, ...looks });
}

/** Draw a pie chart of the workers' shares. With `isLabeled`, slices that are large enough show the worker's number. */
function pie(x, y, r, parts, isLabeled = true) {
  let from = 0, slices = "", labels = "";
  for (const i of SLICE_ORDER.filter((i) => parts[i] > 1e-6)) {
    const [u, v] = at(x, y, 0.64 * r, from + parts[i] / 2);
    slices += arc(x, y, r, from, from + parts[i], { fill: COLORS[i] });
    if (isLabeled && r > 22 && 2 * Math.PI * 0.64 * r * parts[i] > MIN_LABELED_ARC)
      labels += text(u, v + 5, i, { anchor: "middle", size: 13, weight: 650, fill: i ? "#000" : "#fff" });
    from += parts[i];
  }
  return slices + labels + tag("circle", { cx: x, cy: y, r, fill: "none", stroke: GREY, "stroke-width": 1.5 });
}

/** Draw worker i's replica, inside a ring that shows the progress of its current batch. */
function replica(m, i, { places, radius }) {
  const [x, y] = places[i], r = massRadius(radius, m.masses[i]), labelY = y + Math.max(r, radius) + 29;
  const progress = clamp(1 - (m.ends[i] - clock(m.time)) / m.lasts[i], 0.001, 1);
  const name = `Worker ${i}${m.lasts[i] > BATCH ? " (straggler)" : ""}`;
  const mass = m.rule === AVERAGE ? "" : `, mass ${m.masses[i].toFixed(2)}`;
  const ring = { fill: "none", stroke: COLORS[i], "stroke-width": 5 };
  return pie(x, y, r, column(m, i))
    + arc(x, y, r + 8, 0, 1, { ...ring, "stroke-opacity": 0.25 })
    + arc(x, y, r + 8, 0, progress, { ...ring, "stroke-linecap": "round" })
    + text(x, labelY, name, { anchor: "middle", weight: 650 })
    + text(x, labelY + 17, `${m.made[i]} step${m.made[i] === 1 ? "" : "s"}${mass}`, { anchor: "middle", size: 13 });
}

/** Animate recent steps entering a replica, and the exchanges with peers that follow them. */
function moving(m, { places, radius }) {
  const now = clock(m.time);
  return m.flights.filter((flight) => now - flight.at < FLIGHT && m.time < HURRIED).map(({ at, i, j, there, back }) => {
    const part = (now - at) / FLIGHT, way = part * part * (3 - 2 * part), [x, y] = places[i], [u, v] = places[j];
    const r = 0.6 * radius * Math.sin(Math.PI * clamp(part, 0, 1));
    const fallen = clamp(2 * part, 0, 1);
    return tag("circle", { cx: x, cy: y - (radius + 8) * (1 - fallen), r: fallen < 1 ? 8 : 0, fill: COLORS[i] })
      + pie(x + way * (u - x), y + way * (v - y), r, there, false)
      + (m.rule === AVERAGE ? pie(u + way * (x - u), v + way * (y - v), r, back, false) : "");
  }).join("");
}

/** Draw the prediction as a draggable arc around the pie chart. */
function prediction(view, { x, y, r }) {
  const part = view.guess / 100, [a, b] = at(x, y, r + 13, part);
  return tag("g", view.bet === null ? { "data-on": "slice" } : {},
    arc(x, y, r + 13, 0, part, { fill: "none", stroke: ORANGE, "stroke-width": 4, "stroke-dasharray": "2 5" })
    + tag("circle", { cx: a, cy: b, r: 22, "fill-opacity": 0 })
    + tag("circle", { cx: a, cy: b, r: 9, fill: ORANGE })
    + text(x, y + r + 44, `prediction: ${view.guess}%`, { anchor: "middle", weight: 650 }));
}

function draw(m, view) {
  const layout = getLayout(view), { x, y, r } = layout.mean, parts = shares(counted(m));
  const hasPrediction = view.guess !== null && !(view.told && view.bet === null);
  const share = m.made[SLOW] ? `Worker 3’s effective weight: ${percent(parts[SLOW])}` : "One slice per worker";
  return range(WORKERS).map((i) => replica(m, i, layout)).join("")
    + text(x, layout.headingY, "Averaged model", { anchor: "middle", size: 16, weight: 650 })
    + text(x, layout.headingY + 21, share, { anchor: "middle" })
    + pie(x, y, r, parts) + moving(m, layout) + (hasPrediction ? prediction(view, layout.mean) : "");
}

export default {
  name: "Vote",
  title: "How much does a straggler contribute to the model?",
  formerly: { StragglerBoard: {
    factor: ["slow", (words) => (words === "10 times slower" ? 10 : 1)],
    exchange: ["rule", (rule) => (rule in RULES ? rule : undefined)],
  } },
  controls: [
    { name: "slow", label: "Slowdown", low: 1, high: 10, step: 1, value: 4, unit: "×" },
    { name: "rule", label: "Exchange rule", value: AVERAGE, options: RULES },
  ],
  bet: {
    question: "Worker 3 is 4 times slower than the other three. After each SGD step, a worker averages its replica with "
      + "a random peer’s. In the end, what share of the updates in the averaged model comes from worker 3?",
    label: "Your prediction", low: 0, high: 100, step: 1, value: 50, unit: "%", at: { slow: 4, rule: AVERAGE },
    runs: RUNS, outcome,
  },
  preview: {
    at: { slow: 1 }, seconds: 4.4,
    caption: ["For comparison: four equally fast workers each contribute a quarter of the averaged model.",
      "Each small pie chart shows whose updates one worker’s replica contains."],
  },
  start,
  advance,
  pace: 1,
  size: [820, 380],
  narrowSize: [360, 614],
  draw,
  say: (m) => {
    const steps = m.made.reduce((a, b) => a + b), parts = shares(counted(m));
    return steps
      ? `After ${steps} steps with ${RULES[m.rule]}, worker 3 has taken ${percent(m.made[SLOW] / steps)} of the steps `
        + `and contributes ${percent(parts[SLOW])} of the updates in the averaged model.`
      : "Each ring shows a worker’s progress through its batch. The pie inside shows which workers’ updates its "
        + "replica contains.";
  },
  touch: (m, { x, y }, view) => {
    const { mean } = getLayout(view), part = Math.atan2(x - mean.x, mean.y - y) / (2 * Math.PI);
    return { bet: Math.round(100 * (part < 0 ? part + 1 : part)) };
  },
};
