// Lesson 02: a timeline of workers with a barrier after each batch. The slowest worker delays all others.

import { PASSES, runUntil, team } from "./race.js";
import { BLUE, GREEN, GREY, ORANGE, PINK, range, tag, text } from "./living.js";
import { normal } from "./random.js";

// -- Model ------------------------------------------------------------------------------------------------------------

const SECONDS = 36;
const STUMBLE = { at: 12, takes: 6 }; // A one-time stall, in seconds.

/** Return a batch's duration: 1 s forward and 2 s backward, each scaled by a log-normal factor. */
function takes({ factor, jitter }, worker, batch) {
  const pass = (k) => Math.exp(jitter * normal(2 * (worker + 64 * batch) + k));
  return (worker ? 1 : factor) * (pass(0) + (PASSES - 1) * pass(1));
}

/** Create the team. The stall hits the batch in progress, or the next one if the worker is waiting at that time. */
function start(settings) {
  const stall = { worker: settings.stumble - 1, begins: null };
  const times = (worker, batch, begins) => {
    const usual = takes(settings, worker, batch);
    if (worker !== stall.worker || stall.begins !== null || begins + usual <= STUMBLE.at) return usual;
    stall.begins = Math.max(begins, STUMBLE.at);
    return usual + STUMBLE.takes;
  };
  return { ...team(settings.workers, true, times), stall };
}

const advance = (m, seconds) => runUntil(m, m.time + seconds);

/** Return the fraction of the workers' time spent waiting. */
export function waiting(m) {
  const busy = m.runs.map((run, k) => {
    const done = m.spans[k].reduce((sum, [begins, ends]) => sum + ends - begins, 0);
    return done + (run.ends === null ? 0 : m.time - run.begins);
  });
  return m.time ? 1 - busy.reduce((a, b) => a + b, 0) / (m.time * m.runs.length) : 0;
}

const percent = (m) => Math.round(100 * waiting(m));

// -- Drawing ----------------------------------------------------------------------------------------------------------

const TOP = 34, HEIGHT = 240;
const STALL_LABEL = { anchor: "middle", size: 13, fill: "#000" };

function drawWorker(m, k, view, x) {
  const height = HEIGHT / m.runs.length, y = TOP + k * height, run = m.runs[k];
  const color = k === 0 && view.settings.factor > 1 ? ORANGE : BLUE;
  const spans = run.ends === null ? m.spans[k] : [...m.spans[k], [run.begins, m.time]];
  const waits = spans.map(([, ends], batch) => [ends, spans[batch + 1]?.[0] ?? m.time]);
  const bar = ([from, to], thickness, fill) => {
    const width = Math.max(0.5, x(to) - x(from) - 1.4);
    return to - from < 0.01 ? ""
      : tag("rect", { x: x(from) + 0.7, y: y + (height - thickness) / 2, width, height: thickness, rx: 2, fill });
  };
  const from = (k === m.stall.worker ? m.stall.begins : null) ?? Infinity, to = Math.min(from + STUMBLE.takes, m.time);
  const label = x(to) - x(from) > 36 ? text((x(from) + x(to)) / 2, y + height / 2 + 5, "stall", STALL_LABEL) : "";
  const target = tag("rect", { x: 0, y, width: view.narrow ? 360 : 820, height, "fill-opacity": 0 });
  return tag("line", { x1: x(0), x2: x(SECONDS), y1: y + height, y2: y + height, stroke: GREY, "stroke-opacity": 0.2 })
    + spans.map((span) => bar(span, 0.62 * height, color)).join("") + waits.map((span) => bar(span, 3, GREY)).join("")
    + bar([from, to], 0.62 * height, PINK) + label
    + tag("g", { "data-on": k }, target + text(x(0) - 8, y + height / 2 + 5, `worker ${k}`, { anchor: "end", size: 13 }));
}

function drawLegend(left) {
  const label = (offset, words) => text(left + offset, 18, words, { size: 13 });
  return tag("rect", { x: left, y: 7, width: 18, height: 13, rx: 2, fill: BLUE }) + label(24, "computing")
    + tag("rect", { x: left + 108, y: 12, width: 18, height: 3, fill: GREY }) + label(132, "waiting")
    + tag("rect", { x: left + 198, y: 5, width: 1.5, height: 17, fill: "currentColor" }) + label(206, "barrier");
}

function draw(m, view) {
  const [left, width] = view.narrow ? [70, 272] : [92, 700], bottom = TOP + HEIGHT;
  const x = (time) => left + (width * Math.min(time, SECONDS)) / SECONDS;
  const barriers = range(m.updates).map((k) => Math.max(...m.spans.map((spans) => spans[k][1])));
  const columns = view.narrow ? [8, 190, 280] : [left, left + 280, left + 480];
  const gauge = (column, value, words) =>
    text(columns[column], bottom + 62, value, { size: 28, weight: 700 }) + text(columns[column], bottom + 82, words);
  const meter = { x: columns[0], y: bottom + 90, height: 8 };
  return drawLegend(left) + range(m.runs.length).map((k) => drawWorker(m, k, view, x)).join("")
    + barriers.map((time) =>
      tag("line", { x1: x(time), x2: x(time), y1: TOP, y2: bottom, stroke: "currentColor", "stroke-width": 1.5 })).join("")
    + tag("line", { x1: left, x2: left + width, y1: bottom, y2: bottom, stroke: GREY })
    + [0, 12, 24, 36].map((time) => text(x(time), bottom + 20, `${time} s`, { anchor: "middle", size: 13 })).join("")
    + gauge(0, `${percent(m)}%`, "of the time waiting") + gauge(1, m.batches, "batches") + gauge(2, m.updates, "updates")
    + tag("rect", { ...meter, width: 150, fill: "none", stroke: GREY })
    + tag("rect", { ...meter, width: 1.5 * percent(m), fill: GREEN });
}

export default {
  name: "Lanes",
  title: "Synchronous workers at a barrier",
  formerly: { StragglerBench: {} },
  controls: [
    { name: "workers", label: "Workers", low: 2, high: 8, step: 1, value: 8 },
    { name: "jitter", label: "Jitter", low: 0, high: 0.5, step: 0.1, value: 0.3 },
    { name: "factor", label: "Worker 0 slowdown", low: 1, high: 6, step: 1, value: 1, unit: "×" },
    { name: "stumble", label: "Stall at 12 s", value: "0",
      options: { 0: "none", ...Object.fromEntries(range(8).map((k) => [k + 1, `worker ${k}`])) },
      isOffered: (value, { workers }) => Number(value) <= workers },
  ],
  bet: {
    question: "Eight workers are equally fast on average, but the time per batch varies at random, mostly between 2 and 4 s. "
      + "After each batch, they wait for the last one to finish. What percentage of their time do they spend waiting?",
    label: "Your prediction", low: 0, high: 100, step: 1, value: 50, unit: "%",
    at: { workers: 8, jitter: 0.3, factor: 1, stumble: "0" }, runs: SECONDS,
    outcome: (settings) => percent(advance(start(settings), SECONDS)),
  },
  preview: {
    at: { workers: 6, jitter: 0, factor: 2 }, seconds: SECONDS,
    caption: ["For comparison: one 2× straggler among six workers.",
      "The timeline shows the other five waiting for worker 0 after every batch."],
  },
  start,
  advance,
  ends: SECONDS,
  pace: 4,
  size: [820, 378],
  narrowSize: [360, 378],
  draw,
  say: (m, { settings }) =>
    m.time === 0
      ? `A timeline with one row for each of ${settings.workers} workers, before their first batch.`
      : `After ${Math.floor(m.time)} s, the ${settings.workers} workers have spent ${percent(m)}% of their time waiting. `
        + `They have made ${m.updates} update${m.updates === 1 ? "" : "s"}, one per barrier.`
        + (m.stall.begins > STUMBLE.at ? ` Worker ${m.stall.worker} was waiting at 12 s, so it stalls in its next batch.` : ""),
  touch: (m, place) => (place.phase === "tap" ? { settings: { stumble: String(Number(place.on) + 1) } } : null),
};
