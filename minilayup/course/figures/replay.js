// An animated replay of the preview race: each worker's batches and each method's progress toward the target accuracy.
// The data comes from minilayup/experiments/race/replay.py. Batch and curve times are in tenths of a virtual second.

import { BLUE, GREEN, GREY, ORANGE, clamp, percent, tag, text } from "./living.js";

// Playback starts slowly enough to follow single batches and then accelerates.
const DURATION = 24; // Playback seconds until the last method reaches the target.
const SLOW_DURATION = 8; // Playback seconds before the acceleration starts.
const INITIAL_SPEED = 6; // Virtual seconds per playback second.

// The narrow layout has each method's name above its lanes instead of beside them.
const WIDE = { lane: { left: 186, width: 180 }, bar: { left: 420, width: 290 }, right: 812 };
const NARROW = { lane: { left: 14, width: 120 }, bar: { left: 168, width: 100 }, right: 356 };
const LANE_SPACING = 16;
const BAR_HEIGHT = 22;
const ROW_HEIGHT = 116;
const TOP = 30;

/** Convert the current playback time to virtual seconds of the race. */
function virtualTime({ time, end }) {
  const progress = Math.max(0, time - SLOW_DURATION) / (DURATION - SLOW_DURATION);
  const remainder = Math.max(0, end - INITIAL_SPEED * DURATION);
  return Math.min(end, INITIAL_SPEED * time + remainder * progress ** 3);
}

/** Decode a worker's alternating idle and batch durations into the start and end of each batch, in seconds. */
function decodeBatches(durations) {
  let now = 0;
  return durations.flatMap((tenths, index) => {
    const start = now / 10;
    now += tenths;
    return index % 2 ? [{ start, end: now / 10 }] : [];
  });
}

function start({ race }, data) {
  const { teams = [], goal = 1 } = data?.[race] ?? {};
  const runs = teams.map((team) => ({
    name: team.name,
    hasBarrier: team.waits,
    straggler: team.slow,
    timeToTarget: team.there ?? Infinity,
    curve: team.curve.map(([tenths, accuracy]) => ({ time: tenths / 10, accuracy })),
    workers: team.workers.map(decodeBatches),
  }));
  const ends = runs.map((run) => (run.timeToTarget < Infinity ? run.timeToTarget : run.curve.at(-1).time));
  return { time: 0, target: goal, runs, end: Math.max(0, ...ends) };
}

function advance(model, seconds) {
  model.time += seconds;
}

/** Interpolate the test accuracy at a virtual time. */
function accuracyAt(curve, now) {
  const index = curve.findIndex((point) => point.time > now);
  if (index < 0) return curve.at(-1).accuracy;
  if (index === 0) return curve[0].accuracy;

  const before = curve[index - 1];
  const after = curve[index];
  return before.accuracy + ((now - before.time) / (after.time - before.time)) * (after.accuracy - before.accuracy);
}

/** Return the fraction of the time until `now` that a worker spent computing. */
function utilization(batches, now) {
  let busy = 0;
  for (const batch of batches) {
    if (batch.start >= now) break;
    busy += Math.min(batch.end, now) - batch.start;
  }
  return now > 0 ? busy / now : 1;
}

const isFastForward = (model) => model.time > SLOW_DURATION + 2;

/** Draw a worker's progress through its batch as a dot, or its utilization as a bar once batches pass too quickly. */
function drawWorker(batches, { lane, y, color, now, asBar }) {
  const { left, width } = lane;
  const track = tag("line", { x1: left, x2: left + width, y1: y, y2: y, stroke: GREY, "stroke-opacity": 0.5 });
  if (asBar) {
    return track + tag("rect", { x: left, y: y - 5, width: width * utilization(batches, now), height: 10, fill: color });
  }

  const batch = batches.findLast((candidate) => candidate.start <= now) ?? { start: now, end: now + 1 };
  const isIdle = now > batch.end;
  const x = left + width * clamp((now - batch.start) / (batch.end - batch.start), 0, 1);
  const dot = { cx: x, cy: y, r: 6, fill: isIdle ? "none" : color, stroke: color, "stroke-width": 2.5 };
  return track + tag("circle", dot) + (isIdle ? text(x - 12, y + 4, "idle", { anchor: "end", size: 13 }) : "");
}

/** Draw the end of the lanes: a solid line if the workers wait at a barrier, otherwise a dashed line. */
function drawBarrier(run, lane, middle) {
  if (run.workers.length === 1) return "";
  const x = lane.left + lane.width + 12;
  const half = (LANE_SPACING * run.workers.length) / 2 + 2;
  const style = run.hasBarrier ? { "stroke-width": 5 } : { "stroke-width": 1.5, "stroke-dasharray": "3 5" };
  return tag("line", { x1: x, x2: x, y1: middle - half, y2: middle + half, stroke: "currentColor", ...style });
}

function drawAccuracy(run, { bar, target, middle, now, isDone }) {
  const { left, width } = bar;
  const accuracy = accuracyAt(run.curve, now);
  const right = left + width;
  const y = middle - BAR_HEIGHT / 2;
  const box = { x: left, y, height: BAR_HEIGHT, rx: 3 };
  const label = isDone
    ? text(right + 12, middle + 7, `${Math.round(now)} s`, { size: 21, weight: 700 })
    : text(right + 12, middle + 6, `${Math.floor(100 * accuracy)}%`, { size: 16 });

  return tag("rect", { ...box, width: width * Math.min(1, accuracy / target), fill: isDone ? GREEN : BLUE })
    + tag("rect", { ...box, width, fill: "none", stroke: GREY })
    + tag("line", { x1: right, x2: right, y1: y - 9, y2: y + BAR_HEIGHT + 9, stroke: "currentColor", "stroke-width": 3 })
    + label;
}

function drawRun(model, run, row, narrow) {
  const { lane, bar, right } = narrow ? NARROW : WIDE;
  const now = Math.min(virtualTime(model), run.timeToTarget);
  const isDone = now >= run.timeToTarget;
  const middle = TOP + (row + (narrow ? 0.75 : 0.5)) * ROW_HEIGHT;
  const count = run.workers.length;
  const meanUtilization = run.workers.reduce((sum, batches) => sum + utilization(batches, now), 0) / count;
  const lanes = run.workers.map((batches, worker) => drawWorker(batches, {
    lane,
    y: middle + (worker - (count - 1) / 2) * LANE_SPACING,
    color: worker === run.straggler ? ORANGE : BLUE,
    now,
    asBar: isDone || isFastForward(model),
  }));
  const busy = `utilization ${percent(meanUtilization)}`;
  const top = narrow ? middle - 42 : middle;

  return text(8, top, run.name, { size: 16, weight: 650 })
    + (narrow ? text(right, top, busy, { anchor: "end", size: 13 }) : text(8, top + 19, busy, { size: 13 }))
    + lanes.join("")
    + drawBarrier(run, lane, middle)
    + drawAccuracy(run, { bar, target: model.target, middle, now, isDone });
}

function draw(model, { narrow }) {
  const { lane, bar, right } = narrow ? NARROW : WIDE;
  const y = narrow ? 40 : 16;
  const shown = isFastForward(model) ? "utilization" : "batch progress";
  return text(lane.left, y, narrow ? shown : `${shown} per worker`)
    + text(bar.left, y, `${narrow ? "" : "test "}accuracy (target: ${percent(model.target)})`)
    + text(right, 16, `${Math.round(virtualTime(model))} virtual s`, { anchor: "end", weight: 650 })
    + model.runs.map((run, row) => drawRun(model, run, row, narrow)).join("");
}

/** Return the status line, which lists the methods that have reached the target so far. */
function describe(model) {
  if (!model.runs.length) return "There is no run to replay.";

  const target = `${percent(model.target)} test accuracy`;
  const finished = model.runs.filter((run) => run.timeToTarget <= virtualTime(model));
  if (!finished.length) return `Training to ${target}. Synchronous workers wait for each other after every batch.`;

  finished.sort((a, b) => a.timeToTarget - b.timeToTarget);
  const times = finished.map((run) => `${run.name} after ${Math.round(run.timeToTarget)} s`);
  return `Reached ${target}: ${times.join(", ")}.`;
}

export default {
  name: "Replay",
  title: "Replay of the recorded training runs",
  controls: [{
    name: "race",
    label: "Worker speeds",
    value: "slowed",
    options: { slowed: "one straggler (slow worker, orange)", equal: "no straggler" },
  }],
  start,
  advance,
  ends: DURATION,
  pace: 1,
  size: [820, TOP + 3 * ROW_HEIGHT],
  narrowSize: [360, TOP + 3 * ROW_HEIGHT + 12],
  draw,
  say: describe,
};
