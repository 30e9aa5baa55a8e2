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

const WIDE = { centers: [[210, 190], [610, 190]], radii: [140, 118, 96, 74], barWidth: 280 };
const NARROW = { centers: [[180, 156], [180, 508]], radii: [108, 90, 72, 54], barWidth: 240 };
const getLayout = (view) => (view.narrow ? NARROW : WIDE);

/** Return the position of a team's progress bar. */
function getBar(view, k) {
  const { centers, radii, barWidth } = getLayout(view), [x, y] = centers[k];
  return { left: x - barWidth / 2, width: barWidth, y: y + radii[0] + 38 };
}

function drawWorker(m, run, x, y, r) {
  const part = lap(m, run), color = run.worker ? BLUE : ORANGE;
  const angle = 2 * Math.PI * part - Math.PI / 2, px = x + r * Math.cos(angle), py = y + r * Math.sin(angle);
  const track = tag("circle", { cx: x, cy: y, r, fill: "none", stroke: GREY, "stroke-opacity": 0.35 });
  const marker = (cx, cy, style) => (run.worker
    ? tag("circle", { cx, cy, r: 7.5, ...style })
    : tag("rect", { x: cx - 8, y: cy - 8, width: 16, height: 16, rx: 2, ...style }));
  if (run.ends === null) {
    return track + marker(x - 14, y - r, { fill: "none", stroke: color, "stroke-width": 2.5 })
      + text(x - 27, y - r + 5, "waiting", { anchor: "end", size: 13 });
  }
  const trail = part > 0.999 ? "" : tag("path", { fill: "none", stroke: color, "stroke-width": 5, "stroke-opacity": 0.35,
    d: `M ${x} ${y - r} A ${r} ${r} 0 ${part > 0.5 ? 1 : 0} 1 ${px} ${py}` });
  return track + trail + marker(px, py, { fill: color });
}

function drawTeam(m, k, view) {
  const { centers, radii } = getLayout(view), [x, y] = centers[k], top = y - radii[0];
  const one = m.teams[k], bar = getBar(view, k), share = kept(m, k);
  const box = { x: bar.left, y: bar.y, height: 16, rx: 3 };
  return text(x, top - 28, k ? "Asynchronous: no barrier" : "Synchronous: barrier after each batch",
    { anchor: "middle", size: 16, weight: 650 })
    + tag("line", { x1: x, x2: x, y1: top - 14, y2: y - radii.at(-1) + 14, stroke: "currentColor",
      "stroke-width": k ? 1.5 : 6, "stroke-dasharray": k ? "3 5" : "none" })
    + one.runs.map((run) => drawWorker(one, run, x, y, radii[run.worker])).join("")
    + text(x, y + 10, one.batches, { anchor: "middle", size: 36, weight: 700 })
    + text(x, y + 30, "batches", { anchor: "middle" })
    + text(x, bar.y - 9, `${share}% of the work without a straggler`, { anchor: "middle" })
    + tag("rect", { ...box, width: bar.width, fill: "none", stroke: GREY })
    + tag("rect", { ...box, width: (bar.width * share) / 100, fill: k ? GREEN : BLUE })
    + (k ? "" : flag(view, bar));
}

function draw(m, view) {
  const [x, y] = view.narrow ? [24, 696] : [470, 410];
  return [0, 1].map((k) => drawTeam(m, k, view)).join("")
    + tag("rect", { x, y: y - 11, width: 12, height: 12, rx: 2, fill: ORANGE }) + text(x + 18, y, "straggler", { size: 13 })
    + tag("circle", { cx: x + 100, cy: y - 5, r: 6, fill: BLUE }) + text(x + 112, y, "other workers", { size: 13 })
    + text(x + 226, y, `time: ${Math.floor(m.time)} s`, { size: 13 });
}

export default {
  name: "Race",
  title: "Four workers, one straggler",
  formerly: { RaceInSmall: { factor: "slow" } },
  controls: [{ name: "slow", label: "Straggler slowdown", low: 1, high: 10, step: 1, value: 4, unit: "×" }],
  bet: {
    question: "Each lap is one batch. One worker, the straggler, takes 4 times as long as the others. Synchronous workers wait "
      + "for each other after every batch. What percentage of their usual work do they complete?",
    label: "Your prediction", low: 0, high: 100, step: 5, value: 50, unit: "%", at: { slow: 4 }, runs: SECONDS, outcome,
  },
  preview: {
    at: { slow: 2 }, seconds: 28.9,
    caption: ["Example: partway through a run in which one worker, the straggler, is twice as slow.",
      "Each lap is one batch. Three synchronous workers wait at the barrier. The asynchronous ones keep going."],
  },
  start: startRace,
  advance,
  ends: SECONDS,
  pace: 4,
  size: [820, 416],
  narrowSize: [360, 704],
  draw,
  say: (m, { settings }) =>
    m.time === 0
      ? `Four synchronous and four asynchronous workers are ready to start. Each group has a ${settings.slow}× straggler.`
      : `After ${Math.floor(m.time)} s with a ${settings.slow}× straggler, the synchronous workers have completed `
        + `${kept(m, 0)}% of their usual work, and the asynchronous workers ${kept(m, 1)}%.`,
  touch: (m, place, view) => (place.on === "flag" ? { bet: flagAt(place.x, getBar(view, 0), 5) } : null),
};
