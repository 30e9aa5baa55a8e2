// Lesson 02: a timeline of workers with a barrier after each batch. The slowest worker delays all others.

import { PASSES, runUntil, team } from "./race.js";
import { BLUE, GREEN, GREY, ORANGE, range, tag, text } from "./living.js";
import { normal } from "./random.js";

// -- Model ------------------------------------------------------------------------------------------------------------

const SECONDS = 36;
const STUMBLE = { at: 12, takes: 6 }; // A one-time stall, in seconds.

/** Return a batch's duration: 1 s forward and 2 s backward, each scaled by a log-normal factor. */
function takes({ factor, jitter }, worker, batch) {
  const pass = (k) => Math.exp(jitter * normal(2 * (worker + 64 * batch) + k));
  return (worker ? 1 : factor) * (pass(0) + (PASSES - 1) * pass(1));
}

function start(settings) {
  return team(settings.workers, true, (worker, batch, begins) => {
    const usual = takes(settings, worker, batch);
    const stumbles = worker === settings.stumble - 1 && begins <= STUMBLE.at && STUMBLE.at < begins + usual;
    return usual + (stumbles ? STUMBLE.takes : 0);
  });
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

const LEFT = 92, WIDE = 700, TOP = 14, HIGH = 250;
const x = (time) => LEFT + (WIDE * Math.min(time, SECONDS)) / SECONDS;

function lane(m, k, high) {
  const y = TOP + k * high, colour = k === 0 && m.settings?.factor > 1 ? ORANGE : BLUE, run = m.runs[k];
  const spans = run.ends === null ? m.spans[k] : [...m.spans[k], [run.begins, m.time]];
  const waits = spans.map(([, ends], batch) => [ends, spans[batch + 1]?.[0] ?? m.time]);
  const bar = ([from, to], height, fill) => {
    const place = { x: x(from) + 0.7, y: y + (high - height) / 2, width: Math.max(0.5, x(to) - x(from) - 1.4), height };
    return to - from < 0.01 ? "" : tag("rect", { ...place, rx: 2, fill });
  };
  return tag("g", { "data-on": k }, tag("rect", { x: 0, y, width: 820, height: high, "fill-opacity": 0 })
    + text(LEFT - 10, y + high / 2 + 5, `worker ${k}`, { anchor: "end" })
    + spans.map((span) => bar(span, 0.62 * high, colour)).join("") + waits.map((span) => bar(span, 3, GREY)).join(""));
}

function draw(m, view) {
  const high = HIGH / m.runs.length, y = TOP + HIGH;
  const ends = range(m.updates).map((k) => Math.max(...m.spans.map((spans) => spans[k][1])));
  const edge = { y1: TOP, y2: y, stroke: "currentColor", "stroke-width": 1.5 };
  const gauge = (left, words, value) => text(left, y + 66, value, { size: 30, weight: 700 }) + text(left, y + 88, words);
  return range(m.runs.length).map((k) => lane({ ...m, settings: view.settings }, k, high)).join("")
    + ends.map((time) => tag("line", { ...edge, x1: x(time), x2: x(time) })).join("")
    + tag("line", { x1: LEFT, x2: LEFT + WIDE, y1: y + 4, y2: y + 4, stroke: GREY })
    + [0, 12, 24, 36].map((time) => text(x(time), y + 22, `${time} s`, { anchor: "middle" })).join("")
    + gauge(LEFT, "of their time spent waiting", `${percent(m)} %`)
    + gauge(LEFT + 260, "batches computed", m.batches) + gauge(LEFT + 450, "updates: one each time all have met", m.updates)
    + tag("rect", { x: LEFT, y: y + 96, width: 200, height: 8, fill: "none", stroke: GREY })
    + tag("rect", { x: LEFT, y: y + 96, width: 2 * percent(m), height: 8, fill: GREEN });
}

export default {
  name: "Lanes",
  title: "Workers that wait for each other",
  formerly: { StragglerBench: {} },
  controls: [
    { name: "workers", label: "Workers", low: 2, high: 8, step: 1, value: 8 },
    { name: "jitter", label: "Batches are uneven by σ =", low: 0, high: 0.5, step: 0.1, value: 0.3 },
    { name: "factor", label: "Worker 0 is slower", low: 1, high: 6, step: 1, value: 1, unit: "times" },
    { name: "stumble", label: "One stumbles at 12 s", value: 0,
      options: { 0: "nobody", ...Object.fromEntries(range(8).map((k) => [k + 1, `worker ${k}`])) } },
  ],
  bet: {
    question: "Eight equal workers, and nobody is slow. Only, as on any real machine, no batch takes exactly as long as the one "
      + "before: usually 2 to 4 s. After each batch all wait for the last one. How much of their time do they spend waiting?",
    label: "Your bet", low: 0, high: 100, step: 1, value: 50, unit: "%",
    at: { workers: 8, jitter: 0.3, factor: 1, stumble: 0 }, runs: SECONDS,
    outcome: (settings) => percent(advance(start(settings), SECONDS)),
  },
  start,
  advance,
  ends: SECONDS,
  pace: 4,
  size: [820, 376],
  draw,
  say: (m, { settings }) =>
    m.time === 0
      ? `${settings.workers} workers stand at the start, a lane each.`
      : `After ${Math.floor(m.time)} s the ${settings.workers} workers have spent ${percent(m)} % of their time waiting. `
        + `They have made ${m.updates} update${m.updates === 1 ? "" : "s"} of the weights, one each time all have met.`,
  touch: (m, place) => (place.phase === "down" ? { settings: { stumble: String(Number(place.on) + 1) } } : null),
};
