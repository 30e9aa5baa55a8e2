// Lesson 13: 200 runs of SGD with stale gradients on a quadratic, and two predictions of their stationary distribution.

import { BLUE, GREEN, GREY, ORANGE, clamp, range, tag, text } from "./living.js";
import { normal } from "./random.js";

// -- Model ------------------------------------------------------------------------------------------------------------
// The curvature and the gradient noise are 1. Model time counts updates.

const RUNS = 200, UPDATES = 400;
const QUESTION = { eta: 0.1, tau: 12 };

/** Return the standard normal noise of every run at an update. */
export const noise = (update) => range(RUNS).map((run) => normal(update * RUNS + run));

/** Return the stationary variance if staleness is independent noise with variance τη², as `theory.sde_variance`. */
export const sdeVariance = ({ eta, tau }) => (eta * (1 + tau * eta ** 2)) / 2;

/** Return the exact stationary variance, as `theory.delayed_variance`. It is infinite beyond the stability limit. */
export function exactVariance({ eta, tau }) {
  const phi = Math.asin(eta / 2), psi = (2 * tau + 1) * phi;
  return psi < Math.PI / 2 ? (eta * (1 + Math.sin(psi))) / (2 * Math.cos(phi) * Math.cos(psi)) : Infinity;
}

const freshVariance = ({ eta }) => exactVariance({ eta, tau: 0 });
// The SDE underestimates the variance without staleness by the factor 1 − η/2, so it is compared with its own value.
const sdeRatio = ({ eta, tau }) => sdeVariance({ eta, tau }) / sdeVariance({ eta, tau: 0 });
const average = (values) => values.reduce((sum, value) => sum + value, 0) / values.length;
const meanSquare = (weights) => average(weights.map((theta) => theta ** 2));

/** Create the runs in the stationary distribution without staleness. `recent` holds the last τ + 1 weights. */
function start({ eta, tau }) {
  const weights = noise(0).map((sample) => sample * Math.sqrt(freshVariance({ eta })));
  return { eta, tau, time: 0, recent: Array(tau + 1).fill(weights), variances: [meanSquare(weights)] };
}

function advance(model, updates) {
  model.time = Math.min(model.time + updates, UPDATES);
  while (model.variances.length <= model.time + 1e-9) {
    const stale = model.recent[0], xi = noise(model.variances.length);
    const weights = model.recent.at(-1).map((theta, run) => theta - model.eta * (stale[run] + xi[run]));
    model.recent = [...model.recent.slice(1), weights];
    model.variances.push(meanSquare(weights));
  }
  return model;
}

/** Return the exact variance after 0 to `updates` updates. Its limit is `exactVariance`. */
export function expectedVariances({ eta, tau }, updates) {
  const follow = (path) => { // Without noise. The dynamics are linear, so independent contributions add up.
    for (const _ of range(updates)) path.push(path.at(-1) - eta * path.at(-1 - tau));
    return path.slice(tau);
  };
  const initial = follow(Array(tau + 1).fill(1)), impulse = follow([...Array(tau).fill(0), eta]);
  let fromNoise = 0;
  return initial.map((theta, update) => {
    if (update > 0) fromNoise += impulse[update - 1] ** 2;
    return freshVariance({ eta }) * theta ** 2 + fromNoise;
  });
}

// -- Drawing ----------------------------------------------------------------------------------------------------------

const EXTENT = 2, BINS = 24, BIN = (2 * EXTENT) / BINS; // The weight axis spans ±EXTENT.
const MAX_RATIO = 8;
const GUESS = { low: 1, high: 7, step: 0.1 };
const WIDE = {
  bowl: { x: 50, y: 34, width: 360, height: 106 },
  histogram: { x: 50, y: 176, width: 360, height: 160 },
  history: { x: 486, y: 34, width: 316, height: 302 },
  legend: [[50, 404], [216, 404], [530, 404]],
};
const NARROW = {
  bowl: { x: 40, y: 34, width: 304, height: 76 },
  histogram: { x: 40, y: 146, width: 304, height: 120 },
  history: { x: 40, y: 362, width: 304, height: 170 },
  legend: [[14, 598], [14, 620], [14, 642]],
};
const RUNS_STYLE = { stroke: BLUE, "stroke-width": 2 };
const SDE_STYLE = { stroke: ORANGE, "stroke-width": 2.5, "stroke-dasharray": "7 4" };
const EXACT_STYLE = { stroke: GREEN, "stroke-width": 3.5 };
const AXIS_STYLE = { stroke: GREY, "stroke-width": 1 };
const MIDDLE = { anchor: "middle", size: 13 }, END = { anchor: "end", size: 13 }, HEADING = { weight: 650 };

const polyline = (points, style) =>
  tag("polyline", { points: points.map((point) => point.map((at) => at.toFixed(1))).join(" "), fill: "none", ...style });
const level = (box, y, style) => polyline([[box.x, y], [box.x + box.width, y]], style);
const toX = (box, fraction) => box.x + box.width * fraction;
const toY = (box, fraction) => box.y + box.height * (1 - Math.min(fraction, 1));
const weightX = (box, theta) => toX(box, (theta + EXTENT) / (2 * EXTENT));
const WEIGHT_GRID = range(161).map((k) => EXTENT * (k / 80 - 1));

/** Draw grid lines and labels for the vertical axis, which ends at `top`. */
const gridLines = (box, values, top, unit = "") =>
  values.map((value) => level(box, toY(box, value / top), { ...AXIS_STYLE, "stroke-opacity": value ? 0.25 : 1 })
    + text(box.x - 8, toY(box, value / top) + 4, `${value}${unit}`, END)).join("");

function drawBowl(box, weights) {
  const place = (theta) => [weightX(box, theta), toY(box, (theta / EXTENT) ** 2)];
  const visible = weights.filter((theta) => Math.abs(theta) < EXTENT), hidden = RUNS - visible.length;
  const dots = visible.map((theta) => {
    const [x, y] = place(theta), [cx, cy] = [x, y - 5].map((at) => at.toFixed(1));
    return tag("circle", { cx, cy, r: 4 });
  });
  return text(box.x, box.y - 18, `${RUNS} runs on the loss L(θ) = θ²/2`, HEADING)
    + polyline(WEIGHT_GRID.map(place), { stroke: "currentColor", "stroke-width": 1.5 })
    + tag("g", { fill: BLUE, "fill-opacity": 0.45 }, dots.join(""))
    + (hidden ? text(toX(box, 0.5), box.y + 24, `${hidden} out of view`, MIDDLE) : "");
}

function drawHistogram(box, model, { told }) {
  const expectedCount = (variance, theta) =>
    (RUNS * BIN * Math.exp(-(theta ** 2) / (2 * variance))) / Math.sqrt(2 * Math.PI * variance);
  const top = 20 * Math.ceil((1.1 * expectedCount(sdeVariance({ eta: model.eta, tau: 0 }), 0)) / 20);
  const curve = (variance, style) =>
    polyline(WEIGHT_GRID.map((theta) => [weightX(box, theta), toY(box, expectedCount(variance, theta) / top)]), style);

  const bins = model.recent.at(-1).map((theta) => Math.floor((theta + EXTENT) / BIN)), bottom = box.y + box.height;
  const bars = range(BINS).map((bin) => {
    const y = toY(box, bins.filter((other) => other === bin).length / top);
    return tag("rect", { x: toX(box, bin / BINS) + 0.5, y, width: box.width / BINS - 1, height: bottom - y });
  });
  const exact = exactVariance(model);
  return text(box.x, box.y - 9, "Runs per bin", HEADING) + gridLines(box, [0, top / 2, top], top)
    + tag("g", { fill: BLUE, "fill-opacity": 0.65 }, bars.join(""))
    + curve(sdeVariance(model), SDE_STYLE) + (told && exact < Infinity ? curve(exact, EXACT_STYLE) : "")
    + ["−2", "−1", "0", "1", "2"].map((label, k) => text(toX(box, k / 4), bottom + 18, label, MIDDLE)).join("")
    + text(toX(box, 0.5), bottom + 37, "weight θ", MIDDLE);
}

/** Draw the reader's prediction as a level in the variance plot. It can be dragged until it is submitted. */
function drawPrediction(box, { guess, bet, told }) {
  if (guess === null || told) return "";
  const y = toY(box, guess / MAX_RATIO);
  return tag("g", bet === null ? { "data-on": "prediction" } : {},
    tag("rect", { x: box.x, y: y - 22, width: box.width, height: 36, "fill-opacity": 0 })
    + level(box, y, { stroke: "currentColor", "stroke-width": 2, "stroke-dasharray": "2 4" })
    + text(box.x + box.width, y - 10, `prediction: ${guess.toFixed(1)}×`, { ...END, weight: 650 }));
}

function drawHistory(box, model, view) {
  const height = (variance) => toY(box, variance / freshVariance(model) / MAX_RATIO), bottom = box.y + box.height;
  const isInside = (variance) => variance <= MAX_RATIO * freshVariance(model);

  // The curve is interrupted wherever it is above the axis.
  const segments = model.variances.map((variance, update) => {
    const isDrawn = update > 0 && (isInside(variance) || isInside(model.variances[update - 1]));
    return `${isDrawn ? "L" : "M"}${toX(box, update / UPDATES).toFixed(1)} ${height(variance).toFixed(1)}`;
  });
  const last = model.variances.at(-1), exact = exactVariance(model);
  const head = { cx: toX(box, (model.variances.length - 1) / UPDATES), cy: height(last), r: 4, fill: BLUE };
  return text(box.x, box.y - 18, "Variance, relative to no staleness", HEADING)
    + gridLines(box, [0, 2, 4, 6, 8], MAX_RATIO, "×")
    + level(box, toY(box, sdeRatio(model) / MAX_RATIO), SDE_STYLE)
    + (view.told && isInside(exact) ? level(box, height(exact), EXACT_STYLE) : "")
    + tag("path", { d: segments.join(""), fill: "none", "stroke-linejoin": "round", ...RUNS_STYLE })
    + (isInside(last) ? tag("circle", head) : "")
    + range(5).map((k) => text(toX(box, k / 4), bottom + 18, (k * UPDATES) / 4, MIDDLE)).join("")
    + text(toX(box, 0.5), bottom + 37, "updates", MIDDLE) + drawPrediction(box, view);
}

const formatRatio = (model, variance) => (variance / freshVariance(model)).toFixed(1);

function drawLegend(places, model, { told }) {
  const exact = exactVariance(model);
  const entries = [
    [RUNS_STYLE, `the ${RUNS} runs`],
    [SDE_STYLE, `staleness as noise (SDE): ${sdeRatio(model).toFixed(1)}×`],
    [EXACT_STYLE, `exact, in the long run: ${exact < Infinity ? `${formatRatio(model, exact)}×` : "diverges"}`],
  ];
  return entries.slice(0, told ? 3 : 2).map(([style, label], k) => {
    const [x, y] = places[k];
    return polyline([[x, y - 5], [x + 29, y - 5]], style) + text(x + 37, y, label);
  }).join("");
}

const getLayout = (view) => (view.narrow ? NARROW : WIDE);

function draw(model, view) {
  const { bowl, histogram, history, legend } = getLayout(view);
  return drawBowl(bowl, model.recent.at(-1)) + drawHistogram(histogram, model, view)
    + drawHistory(history, model, view) + drawLegend(legend, model, view);
}

// -- Description and input --------------------------------------------------------------------------------------------

const SETTLED = 0.95; // Fraction of the stationary variance from which the runs count as settled.

function say(model, { told }) {
  const settings = `learning rate ${model.eta.toFixed(2)} and staleness ${model.tau}`;
  if (model.time === 0)
    return `${RUNS} runs of SGD lie around the minimum of a quadratic. They continue with ${settings}.`;
  if (exactVariance(model) === Infinity)
    return `With ${settings}, the runs diverge, although the SDE predicts a finite variance.`;
  const updates = model.variances.length - 1, exact = exactVariance(model);
  const [variance, expected] = [model.variances, expectedVariances(model, updates)]
    .map((variances) => average(variances.slice(Math.floor(variances.length / 2))));
  const unsettled = !told || expected > SETTLED * exact ? "" : ` It is still growing: theory predicts `
    + `${formatRatio(model, expected)}× for these updates, and ${formatRatio(model, exact)}× only in the long run.`;
  return `With ${settings}, the variance over the second half of the ${updates} updates is `
    + `${formatRatio(model, variance)} times that without staleness.${unsettled}`;
}

function touch(model, { y, on }, view) {
  if (on !== "prediction") return null;
  const box = getLayout(view).history, ratio = MAX_RATIO * (1 - (y - box.y) / box.height);
  return { bet: Number(clamp(ratio, GUESS.low, GUESS.high).toFixed(1)) };
}

export default {
  name: "Stationary",
  title: "Does staleness only add noise?",
  controls: [
    { name: "eta", label: "Learning rate η", low: 0.02, high: 0.3, step: 0.01, value: QUESTION.eta, unit: "" },
    { name: "tau", label: "Staleness τ", low: 0, high: 20, step: 1, value: QUESTION.tau, unit: "" },
  ],
  bet: {
    question: `Gradient noise keeps ${RUNS} runs of SGD scattered around a minimum, at learning rate ${QUESTION.eta}. From `
      + `now on, every gradient is ${QUESTION.tau} updates old. The dashed lines assume that this only adds independent `
      + "noise. By what factor do you expect the variance of the weights to grow?",
    label: "Your prediction", ...GUESS, value: 4, unit: "×", at: QUESTION, runs: UPDATES,
    outcome: () => exactVariance(QUESTION) / freshVariance(QUESTION),
  },
  preview: {
    at: { tau: 4 }, seconds: UPDATES,
    caption: ["Example: 200 runs of SGD with a small staleness, τ = 4, and learning rate 0.1.",
      "A histogram shows how the weights spread around the minimum, and a curve tracks their variance."],
  },
  start,
  advance,
  ends: UPDATES,
  pace: 40,
  size: [820, 416],
  narrowSize: [360, 654],
  draw,
  say,
  touch,
};
