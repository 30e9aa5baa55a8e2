// Lesson 11: stored runs of each method, sorted by communication volume, with the quality of the model that it trained.

import { BLUE, GREY, ORANGE, clamp, range, tag, text } from "./living.js";

// -- Model ------------------------------------------------------------------------------------------------------------

const DURATION = 2; // Seconds in which the results move into place.
const QUESTION = "local20", REFERENCES = ["sync", "alone"];
const NAMES = {
  sync: "Synchronous SGD",
  layup: "LayUp, p = 0.5",
  layup_push: "LayUp, push-sum",
  local5: "Local SGD, H = 5",
  layup_rare: "LayUp, p = 0.05",
  local20: "Local SGD, H = 20",
  diloco20: "DiLoCo, H = 20",
  alone: "No communication",
};
const BET = { low: 8, high: 13, step: 0.1 };

function start({ task, evaluated }, data) {
  const rows = data[task].map((row) => ({ method: row.method, megabytes: row.megabytes, ...row[evaluated] }));
  rows.sort((a, b) => b.megabytes - a.megabytes);

  // Both kinds of evaluation share an axis, so that switching between them moves only the points.
  const scores = data[task].flatMap((row) => [...row.averaged.seeds, ...row.worker.seeds]);
  const low = task === "gpt" ? BET.low : Math.floor(Math.min(...scores));
  return { time: 0, rows, isLanguage: task === "gpt", low, high: Math.ceil(Math.max(...scores)) };
}

const find = (model, method) => model.rows.find((row) => row.method === method);

// -- Drawing ----------------------------------------------------------------------------------------------------------

const WIDE = { top: 34, bottom: 354, bars: { left: 150, width: 150 }, left: 400, width: 400 };
const NARROW = { top: 34, bottom: 514, left: 16, width: 328 };

const line = (x1, y1, x2, y2, style = {}) => tag("line", { x1, y1, x2, y2, stroke: GREY, ...style });
const megabytes = (row) => `${row.megabytes.toFixed(row.megabytes >= 100 || row.megabytes === 0 ? 0 : 1)} MB`;
const score = (model, value) => `${value.toFixed(1)}${model.isLanguage ? "" : "%"}`;
const diamond = (x, y, fill) => tag("path", { d: `M ${x} ${y - 8} l 8 8 l -8 8 l -8 -8 z`, fill });
const seed = (x, y) => tag("circle", { cx: x, cy: y, r: 4, fill: "none", stroke: "currentColor", "stroke-opacity": 0.7 });

/** Draw a method's name and communication volume: beside its results, or above them on a narrow screen. */
function label(row, model, y, narrow) {
  const weight = row.method === QUESTION ? 700 : 400;
  const share = row.megabytes / model.rows[0].megabytes, fill = row.method === QUESTION ? ORANGE : BLUE;
  const bar = (x, width, top) => tag("rect", { x, y: top, width: width * share, height: 14, fill, "fill-opacity": 0.6 });
  if (narrow) {
    return text(0, y - 22, NAMES[row.method], { weight }) + bar(160, 130, y - 34)
      + text(166 + 130 * share, y - 22, megabytes(row), { size: 13 });
  }
  const { left, width } = WIDE.bars;
  return text(0, y + 5, NAMES[row.method], { weight }) + bar(left, width, y - 7)
    + text(left + width * share + 6, y + 5, megabytes(row), { size: 13 });
}

/** Draw a method's seeds and mean. They start at the mean without communication and move to their values. */
function results(row, model, y, x) {
  const progress = REFERENCES.includes(row.method) ? 1 : clamp(model.time / DURATION, 0, 1);
  if (progress === 0) return "";
  const origin = find(model, "alone").mean, at = (value) => x(origin + progress * (value - origin));
  const leftmost = Math.min(...row.seeds.map(at)), hasRoom = leftmost - x(model.low) > 52;
  const labelX = hasRoom ? leftmost - 12 : Math.max(...row.seeds.map(at)) + 12;
  return diamond(at(row.mean), y, row.method === QUESTION ? ORANGE : BLUE)
    + row.seeds.map((value) => seed(at(value), y)).join("")
    + (progress < 1 ? "" :
      text(labelX, y - 3, score(model, row.mean), { anchor: hasRoom ? "end" : "start", size: 13, weight: 650 }));
}

function prediction(view, y, x) {
  if (view.told || view.guess === null || view.bet !== null) return "";
  const at = x(view.guess), isLeft = view.guess > 11;
  return tag("g", { "data-on": "flag" },
    tag("rect", { x: at - 22, y: y - 18, width: 44, height: 36, "fill-opacity": 0 })
    + line(at, y - 12, at, y + 12, { stroke: ORANGE, "stroke-width": 5 })
    + text(at + (isLeft ? -10 : 10), y - 4, "prediction", { anchor: isLeft ? "end" : "start", size: 13, weight: 650 }));
}

function draw(model, view) {
  const { top, bottom, left, width } = view.narrow ? NARROW : WIDE, heading = { size: 15, weight: 650 };
  const x = (value) => left + (width * (value - model.low)) / (model.high - model.low);
  const pitch = (bottom - top) / model.rows.length;
  const rowY = (k) => top + pitch * (k + 0.5) + (view.narrow ? 12 : 0);

  const step = model.high - model.low > 10 ? 2 : 1;
  const ticks = range(Math.floor((model.high - model.low) / step) + 1).map((k) => model.low + k * step)
    .map((value) => line(x(value), bottom, x(value), bottom + 4)
      + text(x(value), bottom + 18, value, { anchor: "middle", size: 13 }));
  const metric = `${model.isLanguage ? "Test perplexity" : "Test error in %"} (lower is better)`;
  const headings = view.narrow
    ? text(0, 18, "Communication volume and quality", heading)
      + text(left + width / 2, bottom + 38, metric, { anchor: "middle" })
    : text(WIDE.bars.left, 18, "Communication volume", heading) + text(left, 18, metric, heading);

  const [best, worst] = REFERENCES.map((method) => x(find(model, method).mean));
  const band = (y, height) =>
    tag("rect", { x: best, y, width: worst - best, height, fill: GREY, "fill-opacity": 0.16 });
  const rows = model.rows.map((row, k) => (view.narrow ? band(rowY(k) - 11, 22) : "")
    + line(left, rowY(k), left + width, rowY(k), { "stroke-opacity": 0.3 })
    + label(row, model, rowY(k), view.narrow) + results(row, model, rowY(k), x)
    + (row.method === QUESTION ? prediction(view, rowY(k), x) : ""));

  const keyY = bottom + (view.narrow ? 62 : 44), [bandX, bandY] = view.narrow ? [0, keyY + 22] : [400, keyY];
  const keyX = view.narrow ? 0 : 150;
  const legend = diamond(keyX + 9, keyY - 5, BLUE) + text(keyX + 24, keyY, "mean", { size: 13 })
    + seed(keyX + 86, keyY - 5) + text(keyX + 98, keyY, "one seed", { size: 13 })
    + tag("rect", { x: bandX, y: bandY - 12, width: 18, height: 14, fill: GREY, "fill-opacity": 0.3 })
    + text(bandX + 24, bandY, "from synchronous SGD to no communication", { size: 13 });
  return headings + (view.narrow ? "" : band(top, bottom - top)) + rows.join("")
    + line(left, bottom, left + width, bottom) + ticks.join("") + legend;
}

function say(model) {
  const describe = (method, words) => {
    const row = find(model, method);
    return `${score(model, row.mean)} ${words} (${megabytes(row)})`;
  };
  const references = `The ${model.isLanguage ? "perplexity" : "test error"} is `
    + `${describe("sync", "with synchronous SGD")} and ${describe("alone", "without communication")}.`;
  if (model.time < DURATION - 1e-9) return references;
  return `${references} It is ${describe(QUESTION, "with 20 local steps")}.`;
}

function touch(model, pointer, view) {
  const { left, width } = view.narrow ? NARROW : WIDE;
  const value = model.low + ((model.high - model.low) * (pointer.x - left)) / width;
  return pointer.on === "flag" ? { bet: Number(clamp(value, BET.low, BET.high).toFixed(1)) } : null;
}

export default {
  name: "TrafficTradeoff",
  title: "Model quality against communication volume",
  controls: [
    { name: "task", label: "Task", value: "gpt",
      options: { gpt: "GPT, 200 steps", cnn: "CNN, 200 steps", cnn_early: "CNN, 40 steps" } },
    { name: "evaluated", label: "Evaluate", value: "averaged",
      options: { averaged: "the averaged model", worker: "worker 0's replica" } },
  ],
  bet: {
    question: "Four workers train a small GPT for 200 steps each. Local SGD averages their weights only every H = 20 "
      + "steps, and so sends a twentieth of synchronous SGD's bytes. What perplexity (exp of the test loss) does it reach?",
    label: "Your prediction", ...BET, value: 10, at: { task: "gpt", evaluated: "averaged" }, runs: DURATION,
    outcome: (settings, data) => find(start(settings, data), QUESTION).mean,
  },
  start,
  advance(model, seconds) {
    model.time += seconds;
  },
  ends: DURATION,
  pace: 1,
  size: [820, 408],
  narrowSize: [360, 608],
  draw,
  say,
  touch,
};
