// Lesson 01: the measured timeline of one training step. The forward pass is given, and playback reveals the rest.

import { BLUE, GREEN, GREY, ORANGE, PINK, clamp, range, tag, text } from "./living.js";

// -- Model ------------------------------------------------------------------------------------------------------------

const MODELS = { mlp: "MLP", pool: "CNN, max-pool", cnn: "CNN, strided", gpt: "GPT" };
const ENDS = 3; // Model time is in multiples of the forward pass's duration, counted from its end.

const latest = (spans) => Math.max(...spans.map(([, end]) => end));

/** Select a step that bench/lessons/measured_step.py has measured, and express its times in multiples of its forward pass. */
function start({ model, batch }, data) {
  const step = data.find((entry) => entry.model === MODELS[model] && entry.batch === Number(batch));
  const forwardMs = latest(step.forward), scale = (spans) => spans.map((span) => span.map((ms) => ms / forwardMs));
  const [forward, backward, update] = [step.forward, step.backward, step.update].map(scale);
  const memory = step.live.ms.map((ms, k) => [ms / forwardMs, step.live.bytes[k]]);
  return { time: 0, step, forwardMs, forward, backward, update, memory,
    beta: latest(backward) - 1, peak: Math.max(...step.live.bytes) };
}

function advance(m, seconds) {
  m.time += seconds;
  if (1 + m.time >= latest(m.update)) m.time = ENDS; // Nothing happens after the update, so end the playback.
  return m;
}

const isFinished = (m) => m.time >= ENDS;

// -- Drawing ----------------------------------------------------------------------------------------------------------

const TOP = 50, ROWS_HEIGHT = 168, MEMORY_TOP = 268, MEMORY_HEIGHT = 84, BOTTOM = MEMORY_TOP + MEMORY_HEIGHT;
const getAxis = (view) => (view.narrow ? { left: 80, width: 268 } : { left: 160, width: 640 });

const formatMs = (ms) => `${ms.toFixed(ms < 1 ? 2 : ms < 100 ? 1 : 0)} ms`;
const formatBytes = (bytes) => (bytes < 1e6 ? `${Math.round(bytes / 1e3)} kB` : `${(bytes / 1e6).toFixed(1)} MB`);

function drawLayers(m, view, x) {
  const height = ROWS_HEIGHT / m.step.layers.length, now = 1 + m.time;
  return m.step.layers.map((name, k) => {
    const y = TOP + k * height;
    const bar = ([from, to], fill) => (from >= now - 1e-3 ? "" : tag("rect", { x: x(from), y: y + 0.14 * height,
      width: Math.max(1.5, x(Math.min(to, now)) - x(from)), height: 0.72 * height, rx: 2, fill }));
    return text(x(0) - 8, y + height / 2 + 5, view.narrow ? name.split("+")[0] : name, { anchor: "end", size: 13 })
      + tag("line", { x1: x(0), x2: x(1 + ENDS), y1: y + height, y2: y + height, stroke: GREY, "stroke-opacity": 0.2 })
      + bar(m.forward[k], BLUE) + bar(m.backward[k], GREEN) + bar(m.update[k], GREY);
  }).join("");
}

function drawMemory(m, x) {
  const now = Math.min(1 + m.time, latest(m.update)), y = (bytes) => BOTTOM - (MEMORY_HEIGHT * bytes) / m.peak;
  const stairs = m.memory.filter(([time]) => time <= now).map(([time, bytes]) => `H ${x(time)} V ${y(bytes)}`);
  return tag("path", { d: `M ${x(0)} ${BOTTOM} ${stairs.join(" ")} H ${x(now)} V ${BOTTOM} Z`,
    fill: PINK, "fill-opacity": 0.45, stroke: PINK, "stroke-width": 1.5 })
    + text(x(0), MEMORY_TOP - 10, "Activation memory", { size: 13, weight: 650 })
    + text(x(0) - 8, MEMORY_TOP + 5, formatBytes(m.peak), { anchor: "end", size: 13 })
    + text(x(0) - 8, BOTTOM + 2, "0", { anchor: "end", size: 13 });
}

/** Mark where the backward pass would end for a backward-to-forward ratio, with a label at height `y`. */
function drawMarker(x, ratio, y, label, style) {
  const at = x(1 + ratio);
  return tag("line", { x1: at, x2: at, y1: TOP, y2: TOP + ROWS_HEIGHT, ...style })
    + text(Math.min(at, x(1 + ENDS) - 46), y, label, { anchor: "middle", size: 13, weight: 650 });
}

function drawMarkers(m, view, x) {
  const isAsked = view.settings.model === "pool" && Number(view.settings.batch) === 64;
  let markers = "";
  if (view.guess !== null && isAsked && !(view.told && view.bet === null)) {
    const ratio = view.bet ?? view.guess;
    const handle = tag("rect", { x: x(1 + ratio) - 12, y: TOP, width: 24, height: ROWS_HEIGHT, "fill-opacity": 0 });
    markers += tag("g", view.bet === null ? { "data-on": "flag" } : {},
      handle + drawMarker(x, ratio, TOP - 7, `prediction: ${ratio.toFixed(1)}`, { stroke: ORANGE, "stroke-width": 3 }));
  }
  if (isFinished(m)) {
    const dashed = { stroke: "currentColor", "stroke-width": 1.5, "stroke-dasharray": "4 4" };
    markers += drawMarker(x, m.step.counted, TOP + ROWS_HEIGHT + 16, `FLOP ratio: ${m.step.counted.toFixed(2)}`, dashed);
  }
  return markers;
}

function draw(m, view) {
  const { left, width } = getAxis(view), x = (time) => left + (width * time) / (1 + ENDS);
  const key = (at, fill, words) => tag("rect", { x: at, y: 4, width: 13, height: 13, rx: 2, fill }) + text(at + 18, 15, words, { size: 13 });
  const keys = view.narrow ? [2, 136, 288] : [left, left + 150, left + 316];
  const ticks = range(ENDS + 2).map((time) => tag("line", { x1: x(time), x2: x(time), y1: BOTTOM, y2: BOTTOM + 5, stroke: GREY })
    + text(x(time), BOTTOM + 19, time ? time - 1 : "−1", { anchor: "middle", size: 13 }));
  const result = isFinished(m) ? `β = ${m.beta.toFixed(2)}` : "β = ?";
  return key(keys[0], BLUE, `forward ${formatMs(m.forwardMs)}`)
    + key(keys[1], GREEN, `backward ${isFinished(m) ? formatMs(m.beta * m.forwardMs) : "?"}`) + key(keys[2], GREY, "update")
    + tag("rect", { x: x(0), y: TOP, width: x(1) - x(0), height: ROWS_HEIGHT, fill: BLUE, "fill-opacity": 0.08 })
    + drawLayers(m, view, x) + drawMemory(m, x) + drawMarkers(m, view, x)
    + text(x(1 + ENDS), MEMORY_TOP + 8, result, { anchor: "end", size: view.narrow ? 18 : 28, weight: 700 })
    + tag("line", { x1: x(0), x2: x(1 + ENDS), y1: BOTTOM, y2: BOTTOM, stroke: GREY }) + ticks.join("")
    + text(x(2), BOTTOM + 38, "Time, in multiples of the forward pass", { anchor: "middle", size: 13 });
}

function say(m) {
  const forward = `${m.step.model}, batch size ${m.step.batch}: the forward pass takes ${formatMs(m.forwardMs)} `
    + `and saves ${formatBytes(m.peak)} of activations.`;
  return isFinished(m)
    ? `${forward} The backward pass takes ${m.beta.toFixed(2)} times as long, with ${m.step.counted.toFixed(2)} times the FLOPs.`
    : forward;
}

function touch(m, place, view) {
  if (place.on !== "flag") return null;
  const { left, width } = getAxis(view), time = ((1 + ENDS) * (place.x - left)) / width;
  return { bet: Math.round(10 * clamp(time - 1, 0, ENDS)) / 10 };
}

export default {
  name: "StepProfile",
  title: "A training step on one CPU core",
  controls: [
    { name: "model", label: "Model", value: "pool", options: MODELS },
    { name: "batch", label: "Batch size", value: "64", options: { 16: "16", 64: "64", 256: "256" } },
  ],
  bet: {
    question: "This is the forward pass of a small convolutional network with max pooling, layer by layer. "
      + "How long does its backward pass take, as a multiple β of the forward pass?",
    label: "Your prediction", low: 0, high: ENDS, step: 0.1, value: 1.5, unit: "×", at: { model: "pool", batch: "64" }, runs: ENDS,
    outcome: (settings, data) => Math.round(10 * start(settings, data).beta) / 10,
  },
  start,
  advance,
  ends: ENDS,
  pace: 0.4,
  size: [820, 396],
  narrowSize: [360, 396],
  draw,
  say,
  touch,
};
