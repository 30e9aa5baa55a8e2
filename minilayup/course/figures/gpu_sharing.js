// Lesson 10: workers alternate between loading a batch and computing it on a GPU, which runs one batch at a time.

import { BLUE, GREEN, GREY, ORANGE, PINK, percent, range, tag, text } from "./living.js";

// -- Model ------------------------------------------------------------------------------------------------------------

const COMPUTE = 3, DURATION = 36, MAX_WORKERS = 4; // Times are in milliseconds.

/** Return the batches whose loading starts before `until`. Worker w uses GPU w % gpus, which serves workers in turn. */
export function schedule({ workers, gpus, loading }, until = DURATION) {
  const workerFree = range(workers).fill(0), gpuFree = range(gpus).fill(0), batches = [];
  for (;;) {
    const loads = Math.min(...workerFree), worker = workerFree.indexOf(loads), gpu = worker % gpus;
    if (loads >= until) return batches;
    const ready = loads + loading, start = Math.max(ready, gpuFree[gpu]), end = start + COMPUTE;
    batches.push({ worker, gpu, loads, ready, start, end });
    workerFree[worker] = end;
    gpuFree[gpu] = end;
  }
}

/** Return the fraction of time that one worker alone keeps a GPU busy. */
const utilization = (loading) => COMPUTE / (COMPUTE + loading);

/** Return the fraction of time that each GPU is busy in the steady state. */
const busy = ({ workers, gpus, loading }) =>
  range(gpus).map((gpu) => Math.min(1, Math.ceil((workers - gpu) / gpus) * utilization(loading)));

/** Return the steady-state throughput relative to one worker on one GPU. */
export const speedup = (settings) => busy(settings).reduce((a, b) => a + b) / utilization(settings.loading);

function start(settings) {
  const alone = { ...settings, workers: 1, gpus: 1 };
  return { time: 0, settings, alone, batches: schedule(settings), baseline: schedule(alone) };
}

// -- Drawing ----------------------------------------------------------------------------------------------------------

const COLORS = [BLUE, ORANGE, GREEN, PINK];
const WIDE = { left: 72, width: 490, legend: 392, plot: { left: 650, top: 62, width: 150, height: 264 } };
const NARROW = { left: 66, width: 284, legend: 392, plot: { left: 66, top: 450, width: 264, height: 130 } };
const AXIS = 340;

const count = (n, noun) => `${n} ${noun}${n === 1 ? "" : "s"}`;
const line = (x1, y1, x2, y2, style = {}) => tag("line", { x1, y1, x2, y2, stroke: GREY, ...style });

const loadingBar = (x, width, y) =>
  tag("rect", { x, y: y - 4, width, height: 8, fill: GREY, "fill-opacity": 0.55 });
const waitingLine = (x, width, y) =>
  line(x, y, x + width, y, { stroke: "currentColor", "stroke-width": 2, "stroke-dasharray": "2 3" });
const computeBar = (x, width, y, color = BLUE) =>
  tag("rect", { x, y: y - 11, width, height: 22, rx: 3, fill: color, "fill-opacity": 0.4, stroke: color });

/** Draw a row for each worker and each GPU, up to `time`. */
function timeline(batches, { workers, gpus }, time, { left, width }, top, pitch) {
  const scale = width / DURATION, rowY = (row) => top + pitch * (row + 0.5);
  const span = (draw, from, to, ...rest) => {
    const end = Math.min(to, time, DURATION);
    return end > from ? draw(left + scale * from, scale * (end - from), ...rest) : "";
  };
  const workerRows = range(workers).map((w) => text(0, rowY(w) + 5, `worker ${w}`, { size: 13 }));
  const gpuRows = range(gpus).map((gpu) => text(0, rowY(workers + gpu) + 5, `GPU ${gpu}`, { size: 13, weight: 650 })
    + tag("rect", { x: left, y: rowY(workers + gpu) - 13, width, height: 26, fill: GREY, "fill-opacity": 0.13 }));
  const bars = batches.map(({ worker, gpu, loads, ready, start, end }) => {
    const y = rowY(worker), gpuY = rowY(workers + gpu), isComplete = end <= Math.min(time, DURATION);
    return span(loadingBar, loads, ready, y) + span(waitingLine, ready, start, y)
      + span(computeBar, start, end, y, COLORS[worker]) + span(computeBar, start, end, gpuY, COLORS[worker])
      + (isComplete ? text(left + (scale * (start + end)) / 2, gpuY + 5, worker, { anchor: "middle", size: 13 }) : "");
  });
  return [...workerRows, ...gpuRows, ...bars].join("");
}

function axis({ left, width, legend }) {
  const ticks = [0, 6, 12, 18, 24, 30, 36].map((ms) => {
    const x = left + (width * ms) / DURATION;
    return line(x, AXIS, x, AXIS + 4) + text(x, AXIS + 18, ms, { anchor: "middle", size: 13 });
  });
  const keys = [[loadingBar, "loading", 0], [computeBar, "computing", 88], [waitingLine, "waiting for the GPU", 198]];
  return line(left, AXIS, left + width, AXIS) + ticks.join("") + text(0, AXIS + 18, "ms", { size: 13 })
    + keys.map(([draw, label, x]) => draw(x + 1, 20, legend - 5) + text(x + 26, legend, label, { size: 13 })).join("");
}

/** Plot the speedup against the number of workers. Until the result is shown, only the baseline and the guess appear. */
function speedupPlot({ settings }, view, isShown, { left, top, width, height }) {
  const x = (workers) => left + (width * (workers - 1)) / (MAX_WORKERS - 1);
  const y = (value) => top + height * (1 - value / MAX_WORKERS), bottom = top + height;
  const counts = range(MAX_WORKERS).map((k) => k + 1);
  const grid = counts.map((n) => line(left, y(n), left + width, y(n), { "stroke-opacity": 0.25 })
    + text(left - 14, y(n) + 5, `${n}×`, { anchor: "end", size: 13 })
    + text(x(n), bottom + 18, n, { anchor: "middle", size: 13 }));
  const value = speedup(settings), guess = view.told ? null : view.guess;
  const title = isShown ? `Throughput: ${value.toFixed(2)}×` : "Throughput";
  const frame = text(left - 36, top - (view.narrow ? 20 : 44), title, { size: 15, weight: 650 }) + grid.join("")
    + line(left, bottom, left + width, bottom)
    + text(left + width / 2, bottom + 36, "workers", { anchor: "middle", size: 13 })
    + line(x(1), y(1), x(MAX_WORKERS), y(MAX_WORKERS), { "stroke-dasharray": "5 4" })
    + text(x(MAX_WORKERS) - 4, top - 14, "linear scaling", { anchor: "end", size: 13 });
  const dot = (workers) => tag("circle", { cx: x(workers), cy: y(speedup({ ...settings, workers })), r: 4, fill: BLUE });
  const ring = (at, stroke) =>
    tag("circle", { cx: x(settings.workers), cy: y(at), r: 9, fill: "none", stroke, "stroke-width": 2.5 });
  if (!isShown) {
    const marker = guess === null ? "" :
      ring(guess, ORANGE) + text(x(settings.workers) + 14, y(guess) + 14, "prediction", { size: 13, weight: 650 });
    return frame + dot(1) + marker;
  }
  const points = counts.map((workers) => `${x(workers)},${y(speedup({ ...settings, workers }))}`).join(" ");
  return frame + tag("polyline", { points, fill: "none", stroke: BLUE, "stroke-width": 2.5 })
    + counts.map(dot).join("") + ring(value, "currentColor");
}

const isFinished = (model) => model.time >= DURATION - 1e-9;

function draw(model, view) {
  const layout = view.narrow ? NARROW : WIDE, { settings, alone } = model, heading = { size: 15, weight: 650 };
  const shares = (of) => busy(of).map(percent).join(" and ");
  const team = `${count(settings.workers, "worker")}, ${count(settings.gpus, "GPU")}`;
  const pitch = Math.min(48, 192 / (settings.workers + settings.gpus));
  return text(0, 18, `Baseline: 1 worker, GPU busy ${shares(alone)}`, heading)
    + timeline(model.baseline, alone, DURATION, layout, 28, 32)
    + text(0, 128, isFinished(model) ? `${team}: busy ${shares(settings)}` : team, heading)
    + timeline(model.batches, settings, model.time, layout, 138, pitch)
    + axis(layout) + speedupPlot(model, view, isFinished(model), layout.plot);
}

function say(model) {
  const { workers, gpus, loading } = model.settings;
  const baseline = `One worker alone keeps a GPU busy ${percent(utilization(loading))} of the time.`;
  const team = `${count(workers, "worker")} on ${count(gpus, "GPU")}`;
  if (!isFinished(model)) return `${baseline} The second timeline is for ${team}.`;
  return `${baseline} With ${team}, the steady-state throughput is ${speedup(model.settings).toFixed(2)}× that of one worker.`;
}

export default {
  name: "GpuSharing",
  title: "Workers that share a GPU",
  controls: [
    { name: "workers", label: "Workers", low: 1, high: MAX_WORKERS, step: 1, value: 2 },
    { name: "loading", label: "Loading time", low: 0, high: 9, step: 0.5, value: 1.5, unit: "ms" },
    { name: "gpus", label: "GPUs", low: 1, high: 2, step: 1, value: 1 },
  ],
  bet: {
    question: "A worker loads a batch for 1.5 ms and then computes it on the GPU for 3 ms. In this model, a GPU runs "
      + "one batch at a time. What speedup do you get from a second worker on the same GPU?",
    label: "Your prediction", low: 1, high: 3, step: 0.1, value: 2, unit: "×",
    at: { workers: 2, loading: 1.5, gpus: 1 }, runs: DURATION, outcome: speedup,
  },
  preview: {
    at: { workers: 3, loading: 7.5 }, seconds: 34.5,
    caption: ["Example: three workers with very slow data loading, 7.5 ms per batch.",
      "One worker alone leaves the GPU mostly idle. In the lower timeline, one computes while the others load."],
  },
  start,
  advance(model, ms) {
    model.time += ms;
  },
  ends: DURATION,
  pace: 6,
  size: [820, 404],
  narrowSize: [360, 624],
  draw,
  say,
};
