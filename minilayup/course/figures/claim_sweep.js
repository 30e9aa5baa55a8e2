// Lesson 99: a published "up to" speedup beside measured confidence intervals, as one condition becomes harsher.
//
// The measurements are rows of the claims table: see claim_sweep.py.

import { BLUE, GREEN, GREY, ORANGE, clamp, tag, text } from "./living.js";

const SECONDS = 1; // The second setting fades in.

const CLAIMS = {
  pd_asgd: { option: "PD-ASGD: 5.95× over synchronous SGD", method: "PD-ASGD", claimed: 5.95, workers: 6,
    axis: [0.9, 21], ticks: [1, 2, 4, 8, 16] },
  layup_sync: { option: "LayUp: 1.32× over synchronous SGD", method: "LayUp", claimed: 1.32, workers: 4,
    axis: [0.6, 4.5], ticks: [1, 2, 4] },
  layup_efficient: { option: "LayUp: 1.27× over efficient methods", method: "LayUp", claimed: 1.27, workers: 4,
    axis: [0.45, 2.4], ticks: [0.5, 1, 2] },
};
const BASELINES = { ADPSGD: "AD-PSGD", "DDP(6)": "DDP", BackupSGD: "backup workers" };
const NOT_MEASURED = ["The claims table has no row for", "this claim under this condition."];
const REACHED = "reached", NOT_REACHED = "not reached in this setting", INCONCLUSIVE = "inconclusive";

// -- Model ------------------------------------------------------------------------------------------------------------

/** Return the throughput of workers that never wait over that of synchronous ones, if one is `slowdown` times slower. */
export const bound = (workers, slowdown) => (slowdown * (workers - 1) + 1) / workers;

/** Compare the interval of each set of seeds with a claimed speedup. "≤" or "≥" marks a ratio as one-sided. */
export function verdict({ sets, ratio }, claimed) {
  if (sets.every(([, low]) => low >= claimed) && !ratio.startsWith("≤")) return REACHED;
  if (sets.every(([, , high]) => high < claimed) && !ratio.startsWith("≥")) return NOT_REACHED;
  return INCONCLUSIVE;
}

const start = ({ claim, condition }, data) => ({ time: 0, ...CLAIMS[claim], sweep: data[claim][condition] ?? [] });

const baselineOf = (setting) => BASELINES[setting.rival] ?? setting.rival;

// -- Drawing ----------------------------------------------------------------------------------------------------------

// A setting takes `group` pixels, and its interval is `first` pixels below its top.
const WIDE = { width: 820, left: 20, right: 506, top: 30, group: 78, first: 52, height: 272 };
const NARROW = { width: 360, left: 10, right: 350, top: 30, group: 90, first: 66, height: 320 };
const COLORS = { [REACHED]: GREEN, [NOT_REACHED]: BLUE, [INCONCLUSIVE]: GREY };

const line = (x1, y1, x2, y2, stroke, more = {}) => tag("line", { x1, y1, x2, y2, stroke, ...more });
const claimedLine = (x, y1, y2) => line(x, y1, x, y2, ORANGE, { "stroke-width": 2, "stroke-dasharray": "5 3" });
const shade = (x, y, width, height) =>
  tag("rect", { x, y, width, height, fill: GREY, "fill-opacity": 0.22 }) + line(x, y, x, y + height, GREY, { "stroke-width": 2 });

function interval([mean, low, high], x, y, color) {
  return line(x(low), y, x(high), y, color, { "stroke-width": 4, "stroke-linecap": "round" })
    + tag("circle", { cx: x(mean), cy: y, r: 6, fill: color });
}

/** Draw one setting's measurement. `shown` fades it in, from 0 to 1. */
function row(m, result, shown, x, y, { narrow, told }) {
  const { left, right, width } = narrow ? NARROW : WIDE;
  const outcome = verdict(result, m.claimed), isJudged = told || m.time > 0, half = narrow ? 10 : 14;
  const limit = isJudged && result.slowdown && x(bound(m.workers, result.slowdown));
  const style = { size: 13, weight: outcome === REACHED ? 700 : 400 }, words = isJudged ? outcome : "";
  const numbers = narrow
    ? text(1, y - 15, result.ratio, { size: 13 }) + text(width - 1, y - 15, words, { ...style, anchor: "end" })
    : text(right + 8, y + 4, result.ratio, { size: 13 }) + text(width - 1, y + 4, words, { ...style, anchor: "end" });
  return (limit ? shade(limit, y - half, right - limit, 2 * half) : "")
    + line(left, y, right, y, GREY, { "stroke-opacity": 0.3 })
    + line(x(1), y - half, x(1), y + half, GREY) + claimedLine(x(m.claimed), y - half, y + half)
    + (shown ? tag("g", { opacity: shown }, interval(result.interval, x, y, COLORS[outcome]) + numbers) : "");
}

function group(m, setting, k, x, view) {
  const layout = view.narrow ? NARROW : WIDE, top = layout.top + layout.group * k;
  const shown = clamp(2 * (m.time - k) + 1, 0, 1);
  const against = m.sweep.some((other) => other.rival !== setting.rival) ? ` (${baselineOf(setting)})` : "";
  return line(0, top, layout.width, top, GREY, { "stroke-opacity": 0.35 })
    + text(1, top + 17, setting.label + against, { size: view.narrow ? 13 : 14, weight: 650 })
    + row(m, setting, shown, x, top + layout.first, view);
}

/** Draw the reader's prediction on the row that the question is about. */
function prediction(x, { guess, bet, told, settings, narrow }) {
  const value = told ? bet : guess, layout = narrow ? NARROW : WIDE;
  if (value === null || settings.claim !== "pd_asgd") return "";
  const y = layout.top + layout.group + layout.first, at = x(value);
  const label = { size: 13, weight: 650 };
  return tag("path", { d: `M ${at} ${y - 8} l 7 8 l -7 8 l -7 -8 z`, fill: "none", stroke: "currentColor", "stroke-width": 2 })
    + (narrow ? text(layout.width - 1, y - 49, `◇ prediction: ${value}×`, { ...label, anchor: "end" })
      : text(at, y - 19, `prediction: ${value}×`, { ...label, anchor: "middle" }));
}

function axis(m, x, { narrow, told }) {
  const { left, right, top, group: height } = narrow ? NARROW : WIDE, y = top + 2 * height;
  const baselines = [...new Set(m.sweep.map(baselineOf))].join(" or ");
  const hasBound = (told || m.time > 0) && m.sweep.some((setting) => setting.slowdown);
  const [keyX, keyY] = narrow ? [1, y + 96] : [right - 110, y + 72];
  return line(left, y, right, y, "currentColor")
    + m.ticks.map((tick) => line(x(tick), y, x(tick), y + 5, "currentColor")
      + text(x(tick), y + 20, `${tick}×`, { anchor: "middle", size: 13 })).join("")
    + text((left + right) / 2, y + 40, `Speedup of ${m.method} over ${baselines}`, { anchor: "middle" })
    + interval([15, 3, 27], (value) => value, y + 68, GREY)
    + text(38, y + 72, "mean and 95% interval over 20 seeds", { size: 13 })
    + (hasBound ? shade(keyX + 2, keyY - 12, 26, 16) + text(keyX + 37, keyY, "beyond what not waiting can gain", { size: 13 }) : "");
}

function draw(m, view) {
  const { left, right, width, height } = view.narrow ? NARROW : WIDE, [least, most] = m.axis;
  if (!m.sweep.length)
    return text(width / 2, height / 4, "Not measured", { anchor: "middle", size: 18, weight: 650 })
      + NOT_MEASURED.map((words, k) => text(width / 2, height / 4 + 26 + 18 * k, words, { anchor: "middle" })).join("");

  const x = (ratio) => left + ((right - left) * Math.log(ratio / least)) / Math.log(most / least);
  return text(x(m.claimed), 14, `claimed: up to ${m.claimed}×`, { anchor: "middle", weight: 650 })
    + claimedLine(x(m.claimed), 19, 30)
    + m.sweep.map((setting, k) => group(m, setting, k, x, view)).join("")
    + axis(m, x, view) + prediction(x, view);
}

function say(m) {
  if (!m.sweep.length) return `Not measured. ${NOT_MEASURED.join(" ")} Choose another condition.`;
  const claim = `${m.method} is claimed to be up to ${m.claimed} times as fast.`, [first] = m.sweep;
  if (m.time < SECONDS - 1e-9)
    return `${claim} The first setting, “${first.label}”, gives ${first.ratio} against ${baselineOf(first)}.`;

  const results = m.sweep.map((result) => `${result.label}: ${result.ratio}, ${verdict(result, m.claimed)}.`);
  return `${claim} Measured: ${results.join(" ")}`;
}

export default {
  name: "ClaimSweep",
  title: "A published speedup under different conditions",
  controls: [
    { name: "claim", label: "Claim", value: "pd_asgd",
      options: Object.fromEntries(Object.entries(CLAIMS).map(([name, { option }]) => [name, option])) },
    { name: "condition", label: "Condition", value: "straggler",
      options: { straggler: "straggler", bandwidth: "limited bandwidth", latency: "latency" } },
  ],
  bet: {
    question: "PD-ASGD and DDP each have six threads, one of which is a straggler. With a backward thread that is 4 times "
      + "slower, PD-ASGD reaches the target accuracy about twice as fast. What is its speedup if that thread is 16 times slower?",
    label: "Your prediction", low: 1, high: 19, step: 0.5, value: 10, unit: "×", runs: SECONDS,
    at: { claim: "pd_asgd", condition: "straggler" },
    outcome: (settings, data) => data.pd_asgd.straggler.at(-1).interval[0],
  },
  start,
  advance(m, seconds) {
    m.time += seconds;
  },
  ends: SECONDS,
  pace: 0.8,
  size: [WIDE.width, WIDE.height],
  narrowSize: [NARROW.width, NARROW.height],
  draw,
  say,
};
