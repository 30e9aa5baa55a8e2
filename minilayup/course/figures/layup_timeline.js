// Lesson 09: timelines of DDP and LayUp, with the same two workers and the same network.

import { BLUE, GREEN, GREY, ORANGE, PINK, clamp, percent, range, tag, text } from "./living.js";

// -- Model ------------------------------------------------------------------------------------------------------------

const SECONDS = 14, FORWARD = 1, BACKWARD = 2, LAYERS = 4, LAYER_MB = 100, EPSILON = 1e-9;

/** Return the passes of a batch that starts at `start`. `layers` has each layer's backward pass, last layer first. */
function batchAt(start, slowdown) {
  const backwardStart = start + slowdown * FORWARD, perLayer = (slowdown * BACKWARD) / LAYERS;
  const layers = range(LAYERS).map((k) =>
    ({ layer: LAYERS - k, start: backwardStart + k * perLayer, end: backwardStart + (k + 1) * perLayer }));
  return { start, backwardStart, end: layers.at(-1).end, layers };
}

/**
 * Schedule DDP until `seconds`. A layer's all-reduce starts when both workers have its gradient and the link is free.
 * With whole-model exchange, one all-reduce follows the backward pass.
 */
export function scheduleDDP({ slow, latency, bandwidth, exchange }, seconds = SECONDS) {
  const batches = [[], []], reductions = [];
  for (let time = 0; time < seconds - EPSILON;) {
    const step = [1, slow].map((slowdown) => batchAt(time, slowdown)), straggler = step[1];
    const buckets = exchange === "layer"
      ? straggler.layers.map(({ layer, end }) => ({ layer, ready: end, size: LAYER_MB }))
      : [{ layer: null, ready: straggler.end, size: LAYERS * LAYER_MB }];
    let linkFree = time;
    for (const { layer, ready, size } of buckets) {
      const start = Math.max(ready, linkFree);
      linkFree = start + size / bandwidth;
      reductions.push({ layer, start, sent: linkFree, done: linkFree + 2 * latency }); // A ring of two has two phases.
    }
    time = reductions.at(-1).done;
    step.forEach((batch, worker) => batches[worker].push({ ...batch, next: time }));
  }
  return { batches, reductions };
}

/**
 * Schedule LayUp until `seconds`, with pairwise averaging of every layer in every step. The peer merges a message when it
 * arrives, and replies over its own link. As in the library, a send is skipped while that layer's last reply is pending.
 */
export function scheduleLayUp({ slow, latency, bandwidth, exchange }, seconds = SECONDS) {
  const batches = [[], []], messages = [], replies = [], skipped = [], due = [];
  [1, slow].forEach((slowdown, worker) => {
    for (let time = 0; time < seconds - EPSILON;) {
      const batch = batchAt(time, slowdown);
      time = batch.end;
      batches[worker].push({ ...batch, next: time });
      for (const { layer, end: computed } of batch.layers) {
        due.push({ worker, layer, computed, queued: exchange === "layer" ? computed : batch.end });
      }
    }
  });

  const linkFree = [0, 0], answeredAt = [{}, {}];
  function transmit(item) {
    const start = Math.max(item.queued, linkFree[item.worker]), sent = start + LAYER_MB / bandwidth;
    linkFree[item.worker] = sent;
    return { ...item, start, sent, arrival: sent + latency };
  }
  while (due.length) {
    const item = due.reduce((first, other) => (other.queued < first.queued ? other : first));
    due.splice(due.indexOf(item), 1);
    const { worker, layer, queued, isReply } = item;
    if (isReply) {
      replies.push(transmit(item));
      answeredAt[1 - worker][layer] = replies.at(-1).arrival;
    } else if (queued < (answeredAt[worker][layer] ?? 0) - EPSILON) {
      skipped.push(item);
    } else {
      messages.push(transmit(item));
      answeredAt[worker][layer] = Infinity;
      due.unshift({ worker: 1 - worker, layer, queued: messages.at(-1).arrival, isReply: true });
    }
  }
  return { batches, messages, replies, skipped };
}

const mean = (values) => values.reduce((sum, value) => sum + value, 0) / values.length;

/** Return the long-run statistics of both methods, which do not depend on where the displayed window ends. */
export function summarize(settings) {
  const [ddp, layup] = [scheduleDDP, scheduleLayUp].map((schedule) => schedule(settings, 20 * SECONDS));
  const throughput = ({ batches }) => batches.reduce((sum, [first]) => sum + 1 / first.next, 0);
  return {
    ddp: throughput(ddp),
    layup: throughput(layup),
    waiting: mean(ddp.batches.map(([first]) => 1 - first.end / first.next)),
    delay: mean(layup.messages.map(({ computed, arrival }) => arrival - computed)),
    skipped: layup.skipped.length / (layup.skipped.length + layup.messages.length),
  };
}

const speedup = ({ ddp, layup }) => layup / ddp;

// -- Drawing ----------------------------------------------------------------------------------------------------------

const PREVIEW = 7; // Seconds that are shown before the prediction: DDP's first step.
const LANE = 26, SENDER_COLORS = [GREEN, PINK];
const WIDE = { width: 820, left: 78, right: 810, band: 66, titles: [16, 186], lanes: [28, 198], axis: 326, legend: 378 };
const NARROW = { width: 360, left: 8, right: 350, band: 66, titles: [16, 232], lanes: [62, 278], axis: 422, legend: 478 };

const round = (value) => Math.round(10 * value) / 10;
const shade = (color, opacity) => ({ fill: color, "fill-opacity": opacity, stroke: color, "stroke-width": 1 });
const reply = (color) => ({ fill: "none", stroke: color, "stroke-dasharray": "2 3" });
const STYLES = {
  forward: shade(GREY, 0.22),
  backward: shade(BLUE, 0.38),
  waiting: { ...shade(ORANGE, 0.14), "stroke-dasharray": "4 3", "stroke-width": 1.5 },
  reduction: shade(GREEN, 0.3),
  latency: { ...shade(GREEN, 0.08), "stroke-opacity": 0.5 },
};

/** Return the functions that draw in time coordinates. They leave out whatever happens after `now`. */
function createCanvas({ left, right }, now) {
  const x = (time) => round(left + ((right - left) * time) / SECONDS);

  function box(start, end, y, height, style, label = "") {
    const width = round(x(Math.min(end, now)) - x(start));
    if (width <= 0) return "";
    const fits = label !== "" && width >= 7.5 * String(label).length + 3;
    return tag("rect", { x: x(start), y, width, height, rx: 2, ...style })
      + (fits ? text(round(x(start) + width / 2), y + height / 2 + 4.5, label, { anchor: "middle", size: 13 }) : "");
  }

  function polygon(corners, style) {
    const points = corners.flatMap(([time, y], k) => {
      const [nextTime, nextY] = corners[(k + 1) % corners.length];
      const kept = time <= now ? [[time, y]] : [];
      if (time <= now !== nextTime <= now) kept.push([now, y + ((nextY - y) * (now - time)) / (nextTime - time)]);
      return kept;
    });
    return points.length < 3 ? "" : tag("polygon", { points: points.map(([t, y]) => `${x(t)},${round(y)}`).join(" "), ...style });
  }
  return { x, now, box, polygon };
}

function drawLanes(canvas, layout, top, { batches }, view) {
  return batches.map((lane, worker) => {
    const y = top + worker * (LANE + layout.band), isStraggler = worker === 1 && view.settings.slow > 1;
    const label = view.narrow
      ? text(layout.left, worker ? y + LANE + 15 : y - 5, `worker ${worker}${isStraggler ? " (straggler)" : ""}`, { size: 13 })
      : text(0, y + (isStraggler ? 11 : 18), `worker ${worker}`) + (isStraggler ? text(0, y + 26, "straggler", { size: 13 }) : "");
    const track = tag("rect", { x: layout.left, y, width: layout.right - layout.left, height: LANE, rx: 2, fill: GREY, "fill-opacity": 0.07 });
    return label + track + lane.map((batch) =>
      canvas.box(batch.start, batch.backwardStart, y, LANE, STYLES.forward, "F")
      + batch.layers.map(({ layer, start, end }) => canvas.box(start, end, y, LANE, STYLES.backward, layer)).join("")
      + canvas.box(batch.end, batch.next, y, LANE, STYLES.waiting, "waits")).join("");
  }).join("");
}

function drawReductions(canvas, layout, top, { reductions }) {
  const y = top + LANE + 3, height = layout.band - 6;
  return reductions.map(({ sent, done }) => canvas.box(sent, done, y, height, STYLES.latency)).join("")
    + reductions.map(({ layer, start, sent }) => canvas.box(start, sent, y, height, STYLES.reduction, layer ?? "all")).join("");
}

/** Draw each message as a ribbon. Its width is the transmission time, and its slant is the latency. */
function drawMessages(canvas, layout, top, { messages, replies, skipped }, { latency }) {
  const edges = [top + LANE + 1, top + LANE + layout.band - 1];
  const ribbons = messages.map(({ worker, layer, start, sent, arrival }) => {
    const from = edges[worker], to = edges[1 - worker], inward = worker ? 1 : -1, x = canvas.x(arrival), color = SENDER_COLORS[worker];
    const merge = arrival > canvas.now ? "" : tag("path", { d: `M ${x} ${to} l -5 ${9 * inward} h 10 z`, fill: color, stroke: "currentColor" });
    // The label is a third of the way along, where it meets neither the opposite ribbon's label nor a merge marker.
    const middle = (start + sent) / 2 + latency / 3, hasRoom = canvas.x(sent) - canvas.x(start) >= 14;
    const label = hasRoom && arrival <= canvas.now
      ? text(canvas.x(middle), round(from + (to - from) / 3 + 4.5), layer, { anchor: "middle", size: 13 }) : "";
    return canvas.polygon([[start, from], [sent, from], [arrival, to], [start + latency, to]], shade(color, 0.26)) + merge + label;
  });
  const answers = replies.map(({ worker, start, sent, arrival }) => {
    const from = edges[worker], to = edges[1 - worker];
    return canvas.polygon([[start, from], [sent, from], [arrival, to], [start + latency, to]], reply(SENDER_COLORS[worker]));
  });
  const inFlight = messages.filter(({ start, arrival }) => start < canvas.now && canvas.now < Math.min(arrival, SECONDS));
  const packets = inFlight.map(({ worker, layer, start, arrival }) => {
    const progress = (canvas.now - start) / (arrival - start), x = Math.min(canvas.x(canvas.now), layout.width - 11);
    const y = round(edges[0] + 10 + (layout.band - 22) * (worker ? 1 - progress : progress));
    return tag("circle", { cx: x, cy: y, r: 9, ...shade(SENDER_COLORS[worker], 0.55), stroke: "currentColor" })
      + text(x, y + 4.5, layer, { anchor: "middle", size: 13, weight: 700 });
  });
  const crosses = skipped.filter(({ queued }) => queued <= canvas.now).map(({ worker, queued }) =>
    drawCross(canvas.x(queued), edges[worker] + (worker ? -8 : 8)));
  return [...answers, ...ribbons, ...crosses, ...packets].join("");
}

const drawCross = (x, y) => tag("path", { d: `M ${x - 4} ${y - 4} l 8 8 m 0 -8 l -8 8`, stroke: "currentColor", "stroke-width": 2 });

function drawAxis(canvas, { left, right, axis }) {
  const ticks = range(SECONDS / 2 + 1).map((k) =>
    tag("line", { x1: canvas.x(2 * k), x2: canvas.x(2 * k), y1: axis, y2: axis + 4, stroke: GREY })
    + text(canvas.x(2 * k), axis + 18, 2 * k, { anchor: "middle", size: 13 }));
  return tag("line", { x1: left, x2: right, y1: axis, y2: axis, stroke: GREY }) + ticks.join("")
    + text((left + right) / 2, axis + 34, "time (virtual seconds)", { anchor: "middle", size: 13 });
}

function drawLegend({ legend }, narrow) {
  const swatch = (style) => (x, y) => tag("rect", { x, y: y - 12, width: 18, height: 14, rx: 2, ...style });
  const entries = [
    [swatch(STYLES.forward), "forward pass (F)"],
    [swatch(STYLES.backward), "backward, layers 4 to 1"],
    [swatch(STYLES.waiting), "waiting"],
    [swatch(STYLES.reduction), "gradient all-reduce"],
    [swatch(STYLES.latency), "all-reduce latency"],
    [(x, y) => tag("path", { d: `M ${x} ${y - 12} h 7 l 11 14 h -7 z`, ...shade(GREEN, 0.26) })
      + tag("path", { d: `M ${x} ${y + 2} h 7 l 11 -14 h -7 z`, ...shade(PINK, 0.26) }), "layer sent to the peer"],
    [(x, y) => tag("path", { d: `M ${x + 9} ${y - 10} l -5 9 h 10 z`, fill: PINK, stroke: "currentColor" }), "merged by the peer"],
    [(x, y) => tag("path", { d: `M ${x} ${y + 2} h 7 l 11 -14 h -7 z`, ...reply(PINK) }), "the peer's reply"],
    [(x, y) => drawCross(x + 9, y - 5), "send skipped"],
  ];
  const columns = narrow ? [4, 172] : [78, 252, 464, 646];
  return entries.map(([drawSymbol, label], k) => {
    const x = columns[k % columns.length], y = legend + 19 * Math.floor(k / columns.length);
    return drawSymbol(x, y) + text(x + 25, y, label, { size: 13 });
  }).join("");
}

function drawTitle(layout, panel, name, statistics, narrow) {
  const y = layout.titles[panel];
  return text(narrow ? layout.left : 0, y, name, { size: 15, weight: 700 })
    + (narrow ? text(layout.left, y + 19, statistics, { size: 13 }) : text(layout.right, y, statistics, { anchor: "end", weight: 600 }));
}

function draw(m, view) {
  const layout = view.narrow ? NARROW : WIDE, isAsking = !view.told && view.bet === null;
  const canvas = createCanvas(layout, isAsking ? Math.max(PREVIEW, m.time) : m.time), [upper, lower] = layout.lanes;
  const names = view.settings.exchange === "layer"
    ? ["DDP: all-reduce each layer, then wait", "LayUp: send each layer, never wait"]
    : ["Synchronous SGD: all-reduce, no overlap", "Gossip: send after the backward pass"];
  const { ddp, layup, waiting, delay } = m.statistics;
  const statistics = !view.told ? ["", ""] : [
    `${ddp.toFixed(2)} batches/s, waiting ${percent(waiting)} of the time`,
    `${layup.toFixed(2)} batches/s, layers arrive after ${delay.toFixed(1)} s`,
  ];
  const x = canvas.x(canvas.now), height = 2 * LANE + layout.band;
  const cursors = canvas.now >= SECONDS ? [] : layout.lanes.map((y) =>
    tag("line", { x1: x, x2: x, y1: y - 3, y2: y + height + 3, stroke: "currentColor", "stroke-width": 1.5 })
    + (isAsking ? text((x + layout.right) / 2, y + height / 2 + 10, "?", { anchor: "middle", size: 28 }) : ""));
  return names.map((name, panel) => drawTitle(layout, panel, name, statistics[panel], view.narrow)).join("")
    + drawLanes(canvas, layout, upper, m.ddp, view) + drawReductions(canvas, layout, upper, m.ddp)
    + drawLanes(canvas, layout, lower, m.layup, view) + cursors.join("")
    + drawMessages(canvas, layout, lower, m.layup, view.settings) + drawAxis(canvas, layout) + drawLegend(layout, view.narrow);
}

function say(m, { settings, told }) {
  const isLayerwise = settings.exchange === "layer", [synchronous, gossip] = isLayerwise ? ["DDP", "LayUp"] : ["synchronous SGD", "Gossip"];
  if (!told) {
    return "Two workers train a model of four layers. DDP all-reduces each layer's gradient, and LayUp sends each updated "
      + "layer to its peer, both during the backward pass.";
  }
  const { waiting, delay, skipped } = m.statistics;
  return `${gossip} has ${speedup(m.statistics).toFixed(2)}× the throughput of ${synchronous}, whose workers wait ${percent(waiting)} of `
    + `the time. A layer reaches the peer ${delay.toFixed(1)} s after its gradient is computed, and ${percent(skipped)} of the sends are skipped.`;
}

export default {
  name: "LayUpTimeline",
  title: "DDP and LayUp on the same workers and network",
  controls: [
    { name: "slow", label: "Straggler slowdown", low: 1, high: 4, step: 0.5, value: 2, unit: "×" },
    { name: "latency", label: "Latency", low: 0, high: 2, step: 0.1, value: 0.3, unit: "s" },
    { name: "bandwidth", label: "Bandwidth", low: 50, high: 1000, step: 50, value: 250, unit: "MB/s" },
    { name: "exchange", label: "Exchange", value: "layer", options: { layer: "layer-wise", model: "whole model" } },
  ],
  bet: {
    question: "A batch takes 3 s on worker 0 and 6 s on worker 1, a straggler. Both methods send four layers of 100 MB per batch. "
      + "What is LayUp's throughput in the long run, as a multiple of DDP's?",
    label: "Your prediction", low: 1, high: 3, step: 0.05, value: 2, unit: "×", runs: SECONDS,
    at: { slow: 2, latency: 0.3, bandwidth: 250, exchange: "layer" },
    outcome: (settings) => speedup(summarize(settings)),
  },
  start: (settings) => ({ time: 0, ddp: scheduleDDP(settings), layup: scheduleLayUp(settings), statistics: summarize(settings) }),
  advance(m, seconds) {
    m.time = clamp(m.time + seconds, 0, SECONDS);
  },
  ends: SECONDS,
  pace: 1.4,
  size: [WIDE.width, 422],
  narrowSize: [NARROW.width, 561],
  draw,
  say,
};
