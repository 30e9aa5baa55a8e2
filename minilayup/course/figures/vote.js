// Lesson 09: how much each of four gossiping workers contributes to the averaged model when one is a straggler.

import { exchange } from "./ink.js";
import { BLUE, GREEN, GREY, ORANGE, PINK, clamp, range, tag, text } from "./living.js";
import { draws } from "./random.js";

// -- Model ------------------------------------------------------------------------------------------------------------

const WORKERS = 4, SLOW = 3, BATCH = 3; // SLOW is the straggler's index. A batch takes 1 s forward, 2 s backward.
const DIVIDED = "push-sum, divided step";

/** Add one step ("vote") of worker i to its replica, then exchange with peer j. */
export function step(m, i, j) {
  m.votes[i][i] += m.rule === DIVIDED ? 1 / m.masses[i] : 1;
  m.made[i] += 1;
  exchange(m.rule === DIVIDED ? "push-sum" : m.rule, m.votes, m.masses, i, j);
}

/** Return each worker's effective steps in the averaged model. They equal its actual steps if each counts once. */
export const counted = (m) => m.votes.map((row) => row.reduce((sum, votes, i) => sum + votes * m.masses[i], 0));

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

const COLOURS = [BLUE, GREEN, PINK, ORANGE], NAMES = ["blue", "green", "pink", "orange"];
const MIDDLE = { x: 410, y: 200, r: 92 }, PLACES = [[130, 88], [690, 88], [130, 284], [690, 284]], SIZE = 40;
const FLIGHT = 1.2; // Simulated seconds for which an exchange is animated.
const HURRIED = 16; // Playback seconds after which exchanges are too fast to animate.
const ROUND = [SLOW, 0, 1, 2]; // Order of the slices. The straggler's starts at the top.

const at = (x, y, r, part) => [x + r * Math.sin(2 * Math.PI * part), y - r * Math.cos(2 * Math.PI * part)];

/** Draw an arc between two fractions of a turn, or a pie slice if it is filled. */
function arc(x, y, r, from, to, looks) {
  if (to - from > 0.9999) return tag("circle", { cx: x, cy: y, r, ...looks });
  const begin = at(x, y, r, from).join(" "), end = at(x, y, r, to).join(" ");
  const way = `${begin} A ${r} ${r} 0 ${to - from > 0.5 ? 1 : 0} 1 ${end}`;
  return tag("path", { d: looks.fill === "none" ? `M ${way}` : `M ${x} ${y} L ${way} Z`, ...looks });
}

/** Draw a pie chart of the workers' shares. */
function cake(x, y, r, parts) {
  let from = 0;
  const pieces = ROUND.map((i) => {
    const to = from + parts[i], piece = parts[i] > 1e-6 ? arc(x, y, r, from, to, { fill: COLOURS[i] }) : "";
    from = to;
    return piece;
  });
  return pieces.join("") + tag("circle", { cx: x, cy: y, r, fill: "none", stroke: GREY, "stroke-width": 1.5 });
}

function replica(m, i) {
  const [x, y] = PLACES[i], r = SIZE * Math.sqrt(m.masses[i]), now = clock(m.time);
  const part = clamp(1 - (m.ends[i] - now) / m.lasts[i], 0.001, 1);
  return cake(x, y, r, column(m, i))
    + arc(x, y, r + 9, 0, part, { fill: "none", stroke: COLOURS[i], "stroke-width": 5, "stroke-linecap": "round" })
    + text(x, y + r + 30, `${NAMES[i]}: ${m.made[i]} step${m.made[i] === 1 ? "" : "s"}`, { anchor: "middle" });
}

/** Animate recent steps entering a replica, and the exchanges with peers that follow them. */
function moving(m) {
  const now = clock(m.time);
  return m.flights.filter((flight) => now - flight.at < FLIGHT && m.time < HURRIED).map(({ at, i, j, there, back }) => {
    const part = (now - at) / FLIGHT, way = part * part * (3 - 2 * part), [x, y] = PLACES[i], [u, v] = PLACES[j];
    const r = 0.6 * SIZE * Math.sin(Math.PI * part);
    const fallen = clamp(2 * part, 0, 1);
    return tag("circle", { cx: x, cy: y - (SIZE + 9) * (1 - fallen), r: fallen < 1 ? 8 : 0, fill: COLOURS[i] })
      + cake(x + way * (u - x), y + way * (v - y), r, there)
      + (m.rule === "pair average" ? cake(u + way * (x - u), v + way * (y - v), r, back) : "");
  }).join("");
}

/** Draw the prediction as a draggable arc around the pie chart. */
function slice(view) {
  const { x, y, r } = MIDDLE, part = view.guess / 100, [a, b] = at(x, y, r + 13, part);
  return tag("g", view.bet === null ? { "data-on": "slice" } : {},
    arc(x, y, r + 13, 0, part, { fill: "none", stroke: ORANGE, "stroke-width": 4, "stroke-dasharray": "2 5" })
    + tag("circle", { cx: a, cy: b, r: 22, "fill-opacity": 0 })
    + tag("circle", { cx: a, cy: b, r: 9, fill: ORANGE })
    + text(x, y + r + 44, `your bet: ${view.guess} %`, { anchor: "middle", weight: 650 }));
}

const percent = (part) => `${Math.round(100 * part)} %`;

function draw(m, view) {
  const { x, y, r } = MIDDLE, parts = shares(counted(m));
  const asked = view.guess !== null && !(view.told && view.bet === null);
  return range(WORKERS).map((i) => replica(m, i)).join("")
    + text(x, 20, "The mean model", { anchor: "middle", size: 16, weight: 650 })
    + text(x, 42, m.made[SLOW] ? `${percent(parts[SLOW])} orange` : "", { anchor: "middle", size: 16 })
    + cake(x, y, r, parts) + moving(m) + (asked ? slice(view) : "");
}

export default {
  name: "Vote",
  title: "Whose steps are in the model?",
  formerly: { StragglerBoard: {
    factor: ["slow", (words) => (words === "10 times slower" ? 10 : 1)],
    exchange: ["rule", (rule) => (["pair average", "push-sum"].includes(rule) ? rule : undefined)],
  } },
  controls: [
    { name: "slow", label: "Orange is slower", low: 1, high: 10, step: 1, value: 4, unit: "times" },
    { name: "rule", label: "They exchange by", value: "pair average",
      options: { "pair average": "pair average", "push-sum": "push-sum", [DIVIDED]: DIVIDED } },
  ],
  bet: {
    question: "Four workers train a replica each, and the orange one is 4 times slower. After each step a worker and "
      + "another one, drawn at random, both go to the mean of their two replicas. How much of the mean model "
      + "is orange in the end?",
    label: "Your bet", low: 0, high: 100, step: 1, value: 50, unit: "%", at: { slow: 4, rule: "pair average" },
    runs: RUNS, outcome,
  },
  start,
  advance,
  pace: 1,
  size: [820, 385],
  draw,
  say: (m, { settings }) => {
    const steps = m.made.reduce((a, b) => a + b), parts = shares(counted(m));
    return steps
      ? `With ${settings.rule}, after ${steps} steps: the orange worker has made ${percent(m.made[SLOW] / steps)} of `
        + `them, and ${percent(parts[SLOW])} of the mean model is orange.`
      : "Each ring fills while a worker computes. When it is full, a step falls into that worker’s replica.";
  },
  touch: (m, { x, y }) => {
    const part = Math.atan2(x - MIDDLE.x, MIDDLE.y - y) / (2 * Math.PI);
    return { bet: Math.round(100 * (part < 0 ? part + 1 : part)) };
  },
};
