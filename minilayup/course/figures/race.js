// Lesson 00: workers run one lap per batch. The left team waits at a barrier after each lap, and the right one doesn't.

import { BLUE, GREEN, GREY, ORANGE, clamp, flag, flagAt, range, tag, text } from "./living.js";

// -- Model ------------------------------------------------------------------------------------------------------------

const WORKERS = 4, SECONDS = 36;
export const PASSES = 3; // Seconds per batch: 1 forward and 2 backward.

/** Create a team at time 0. `gate` enables the barrier. `times(worker, batch, start)` returns a batch's seconds. */
export function team(workers, gate, times) {
  const runs = range(workers).map((worker) => ({ worker, batch: 0, begins: 0, ends: times(worker, 0, 0) }));
  return { gate, times, runs, time: 0, batches: 0, updates: 0, spans: runs.map(() => []) };
}

/** Advance a team to `time`, one finished batch at a time. */
export function runUntil(m, time) {
  for (;;) {
    const free = m.runs.filter((run) => run.ends !== null);
    const first = free.sort((a, b) => a.ends - b.ends || a.worker - b.worker)[0];
    if (!first || first.ends > time + 1e-9) break;
    m.time = first.ends;
    m.spans[first.worker].push([first.begins, first.ends]);
    first.ends = null; // Null marks a worker that waits at the barrier.
    if (!m.gate) {
      m.batches += 1;
      m.updates += 1;
      start(m, first);
    } else if (m.runs.every((run) => run.ends === null)) {
      m.batches += m.runs.length; // All workers have arrived: apply one joint update and continue.
      m.updates += 1;
      m.runs.forEach((run) => start(m, run));
    }
  }
  m.time = time;
  return m;
}

function start(m, run) {
  run.batch += 1;
  run.begins = m.time;
  run.ends = m.time + m.times(run.worker, run.batch, m.time);
}

/** Return a worker's progress through its current batch, from 0 to 1. */
export const lap = (m, run) => (run.ends === null ? 1 : clamp((m.time - run.begins) / (run.ends - run.begins), 0, 1));

const FULL = (WORKERS * SECONDS) / PASSES; // Batches finished without a straggler.

const startRace = ({ slow }) => {
  const times = (worker) => (worker ? PASSES : slow * PASSES);
  return { time: 0, teams: [true, false].map((gate) => team(WORKERS, gate, times)) };
};

function advance(m, seconds) {
  m.time += seconds;
  m.teams.forEach((one) => runUntil(one, m.time));
}

/** Return a team's progress in fractional batches. With a barrier, the slowest worker sets the pace. */
function work({ gate, batches, runs, time }) {
  const parts = runs.map((run) => lap({ time }, run));
  return batches + (gate ? runs.length * Math.min(...parts) : parts.reduce((a, b) => a + b, 0));
}

const kept = (m, k) => Math.round((100 * work(m.teams[k])) / FULL);

function outcome(settings) {
  const m = startRace(settings);
  advance(m, SECONDS);
  return kept(m, 0);
}

// -- Drawing ----------------------------------------------------------------------------------------------------------

const X = [210, 610], Y = 178, LANES = [140, 118, 96, 74], BAR = { left: 70, width: 280, y: 372 };

function lane(m, run, x, y) {
  const r = LANES[run.worker], part = lap(m, run), waits = run.ends === null, colour = run.worker ? BLUE : ORANGE;
  const turn = 2 * Math.PI * part - Math.PI / 2, px = x + r * Math.cos(turn), py = y + r * Math.sin(turn);
  const way = part > 0.999 ? "" : tag("path", { fill: "none", stroke: colour, "stroke-width": 5, "stroke-opacity": 0.35,
    d: `M ${x} ${y - r} A ${r} ${r} 0 ${part > 0.5 ? 1 : 0} 1 ${px} ${py}` });
  return tag("circle", { cx: x, cy: y, r, fill: "none", stroke: GREY, "stroke-opacity": 0.35 }) + way
    + (waits
      ? tag("circle", { cx: x - 14, cy: y - r, r: 8, fill: "none", stroke: colour, "stroke-width": 3 })
        + text(x - 28, y - r + 5 - 3 * Math.abs(Math.sin(2 * m.time)), "z z", { anchor: "end", size: 13 })
      : tag("circle", { cx: px, cy: py, r: 9, fill: colour }));
}

function half(m, k, view) {
  const one = m.teams[k], x = X[k], left = BAR.left + 400 * k, share = kept(m, k);
  const gate = tag("line", { x1: x, x2: x, y1: Y - 154, y2: Y - 60, stroke: "currentColor", "stroke-width": k ? 1.5 : 6,
    "stroke-dasharray": k ? "3 5" : "none" });
  const bar = { x: left, y: BAR.y, height: 16, rx: 3 };
  return text(x, 16, k ? "Nobody waits" : "Everybody waits at the gate", { anchor: "middle", size: 16, weight: 650 })
    + gate + one.runs.map((run) => lane(one, run, x, Y)).join("")
    + text(x, Y + 10, one.batches, { anchor: "middle", size: 38, weight: 700 })
    + text(x, Y + 32, "batches", { anchor: "middle" })
    + text(left, BAR.y - 8, `${share} % of what four equal workers do in ${SECONDS} s`)
    + tag("rect", { ...bar, width: BAR.width, fill: "none", stroke: GREY })
    + tag("rect", { ...bar, width: (BAR.width * share) / 100, fill: k ? GREEN : BLUE })
    + (k ? "" : flag(view, BAR));
}

export default {
  name: "Race",
  title: "Four workers, and one of them is slow",
  formerly: { RaceInSmall: { factor: "slow" } },
  controls: [{ name: "slow", label: "The orange worker is slower", low: 1, high: 10, step: 1, value: 4, unit: "times" }],
  bet: {
    question: "A lap is a batch. The orange worker needs 4 times as long for it as the others. On the left all wait for each "
      + "other after each lap. How much of the work of four equal workers does this team still do?",
    label: "Your bet", low: 0, high: 100, step: 5, value: 50, unit: "%", at: { slow: 4 }, runs: SECONDS, outcome,
  },
  start: startRace,
  advance,
  ends: SECONDS,
  pace: 4,
  size: [820, 416],
  draw: (m, view) => [0, 1].map((k) => half(m, k, view)).join("") + text(812, 16, `${Math.floor(m.time)} s`, { anchor: "end" }),
  say: (m, { settings }) =>
    m.time === 0
      ? `Two teams of four workers stand at the start. One worker in each is ${settings.slow} times slower.`
      : `After ${Math.floor(m.time)} s, with one worker ${settings.slow} times slower: the team that waits has done `
        + `${kept(m, 0)} % of the work of four equal workers, the team that does not wait ${kept(m, 1)} %.`,
  touch: (m, place) => (place.on === "flag" ? { bet: flagAt(place.x, BAR, 5) } : null),
};
