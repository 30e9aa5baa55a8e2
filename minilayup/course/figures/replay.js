// The main job's race as it was run: who worked when on which batch, and whose model had learned enough first.
// The figure's data is what minilayup/experiments/race/replay.py makes of a run's trace; times there are tenths of a second.

import { BLUE, GREEN, GREY, ORANGE, clamp, tag, text } from "./living.js";

// -- the model: the run's own time, slow enough at first to follow each lap, then ever faster --------------------------

const FILM = 24, SLOWLY = 8, PACE = 6; // s to the last one's goal; of these slowly; the run's seconds in one of them

/** The run's second that is shown after so many seconds of the film. */
export function shown(film, end) {
  const fast = Math.max(0, film - SLOWLY), rest = Math.max(0, end - PACE * FILM);
  return Math.min(end, PACE * film + rest * (fast / (FILM - SLOWLY)) ** 3);
}

/** A worker's batches as [[begins, ends], …] in seconds. */
export function laps(pauses) {
  let now = 0;
  return pauses.flatMap((tenths, k) => {
    const begins = now / 10;
    now += tenths;
    return k % 2 ? [[begins, now / 10]] : [];
  });
}

function start({ race }, data) {
  const { teams = [], goal = 1 } = data?.[race] ?? {};
  const found = teams.map((team) => ({ ...team, workers: team.workers.map(laps), there: team.there ?? Infinity }));
  const end = Math.max(0, ...found.map((team) => (team.there < Infinity ? team.there : team.curve.at(-1)[0] / 10)));
  return { time: 0, goal, teams: found, end };
}

const advance = (m, seconds) => {
  m.time += seconds;
};

/** The score at a second of the run. */
function scoreAt(curve, second) {
  const k = curve.findIndex(([tenths]) => tenths > 10 * second);
  if (k < 1) return (k < 0 ? curve.at(-1) : curve[0])[1];
  const [[t0, s0], [t1, s1]] = [curve[k - 1], curve[k]];
  return s0 + ((10 * second - t0) / (t1 - t0)) * (s1 - s0);
}

/** The share of its time until now in which a worker has worked. */
export function busy(batches, now) {
  let worked = 0;
  for (const [begins, ends] of batches) {
    if (begins >= now) break;
    worked += Math.min(ends, now) - begins;
  }
  return now > 0 ? worked / now : 1;
}

// -- the picture: a row for each team; its workers' laps, and how much its model has learned ---------------------------

const LANE = { left: 186, width: 180, apart: 16 }, BAR = { left: 420, width: 290, height: 22 }, ROW = 116, TOP = 30;

/** A worker's lap as a dot; when laps are too fast for the eye, the share of the time in which it works as a bar. */
function lane(batches, y, colour, now, fast) {
  const { left, width } = LANE;
  const track = tag("line", { x1: left, x2: left + width, y1: y, y2: y, stroke: GREY, "stroke-opacity": 0.5 });
  if (fast) return track + tag("rect", { x: left, y: y - 5, width: width * busy(batches, now), height: 10, fill: colour });
  const [begins, ends] = batches.findLast((lap) => lap[0] <= now) ?? [now, now + 1], waits = now > ends;
  const x = left + width * clamp((now - begins) / (ends - begins), 0, 1);
  const dot = { cx: x, cy: y, r: 6, fill: waits ? "none" : colour, stroke: colour, "stroke-width": 2.5 };
  return track + tag("circle", dot) + (waits ? text(x - 12, y + 4, "z z", { anchor: "end", size: 13 }) : "");
}

function gate(team, middle) {
  const x = LANE.left + LANE.width + 12, half = (LANE.apart * team.workers.length) / 2 + 2;
  const look = team.waits ? { "stroke-width": 5 } : { "stroke-width": 1.5, "stroke-dasharray": "3 5" };
  return tag("line", { x1: x, x2: x, y1: middle - half, y2: middle + half, stroke: "currentColor", ...look });
}

function learned(m, team, middle, now, there) {
  const { left, width, height } = BAR, score = scoreAt(team.curve, now), end = left + width, y = middle - height / 2;
  const share = Math.min(1, score / m.goal), box = { x: left, y, height, rx: 3 };
  return tag("rect", { ...box, width: width * share, fill: there ? GREEN : BLUE })
    + tag("rect", { ...box, width, fill: "none", stroke: GREY })
    + tag("line", { x1: end, x2: end, y1: y - 9, y2: y + height + 9, stroke: "currentColor", "stroke-width": 3 })
    + (there
      ? text(end + 12, middle + 7, `${Math.round(now)} s`, { size: 21, weight: 700 })
      : text(end + 12, middle + 6, `${Math.floor(100 * score)} %`, { size: 16 }));
}

const tooFast = (m) => m.time > SLOWLY + 2;

function row(m, team, k) {
  const second = shown(m.time, m.end), there = second >= team.there, now = Math.min(second, team.there);
  const fast = there || tooFast(m), middle = TOP + (k + 0.5) * ROW, last = team.workers.length - 1;
  const work = team.workers.reduce((sum, batches) => sum + busy(batches, now), 0) / team.workers.length;
  return text(8, middle, team.name, { size: 16, weight: 650 })
    + text(8, middle + 19, `at work ${Math.round(100 * work)} %`, { size: 13 })
    + team.workers.map((batches, w) =>
      lane(batches, middle + (w - last / 2) * LANE.apart, w === team.slow ? ORANGE : BLUE, now, fast)).join("")
    + (last ? gate(team, middle) : "") + learned(m, team, middle, now, there);
}

const percent = (share) => `${Math.round(100 * share)} %`;

function say(m) {
  const second = shown(m.time, m.end), there = m.teams.filter((team) => team.there <= second);
  if (!m.teams.length) return "There is no run to replay.";
  if (!there.length) return `Who has ${percent(m.goal)} of the test pictures right first? A lap is a batch.`;
  const order = there.sort((a, b) => a.there - b.there).map((team) => `${team.name} after ${Math.round(team.there)} s`);
  return `${percent(m.goal)} of the test pictures are right: ${order.join(", ")}.`;
}

export default {
  name: "Replay",
  title: "The race, replayed from its own trace",
  controls: [{ name: "race", label: "Of the four workers in a team", value: "slowed",
    options: { slowed: "one is slow (orange)", equal: "all are equally fast" } }],
  start,
  advance,
  ends: FILM,
  pace: 1,
  size: [820, TOP + 3 * ROW],
  draw: (m) =>
    text(LANE.left, 16, tooFast(m) ? "how much each one works" : "each lap is a batch")
    + text(BAR.left, 16, `until ${percent(m.goal)} of the pictures are right`)
    + text(812, 16, `${Math.round(shown(m.time, m.end))} virtual s`, { anchor: "end", weight: 650 })
    + m.teams.map((team, k) => row(m, team, k)).join(""),
  say,
};
