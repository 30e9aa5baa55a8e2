// Threads that share one network: Hogwild!, where each does both passes, and PD-ASGD's forward and backward threads.
//
// The programs are those of minilayup/methods/hogwild.py and pd_asgd.py, and the clock is VirtualClock of clocks.py:
// whoever is due first goes on, and of those that are due at the same moment the one that began to wait first.

import { range } from "./living.js";

export const LAYERS = 4;
const KEPT = 400; // writes that a machine remembers

/**
 * A machine at time 0.  A forward pass takes 1 s, a backward pass `beta` s, both in equal shares of the layers.
 *
 * hogwild: every thread does both passes, forward + backward threads in all; they begin evenly spread over a step.
 * slack: how many more batches may be under way than there are threads.
 * update: "layer", each at once, or "block", all after the backward pass.  rate: the marble's learning rate.
 */
export function machine(given) {
  const { hogwild = false, forward = 1, backward = 1, slack = 0, beta = 2, update = "layer", rate = 0.5 } = given;
  const m = {
    hogwild, beta, update, rate, places: forward + slack, time: 0, taken: 0, done: 0, due: [], order: 0,
    free: { items: Array(forward + backward + slack).fill("view"), waiting: [] }, ready: { items: [], waiting: [] },
    versions: Array(LAYERS).fill(0), writes: [],
    weights: Array(LAYERS).fill(1), from: 1, moved: -1, out: null, side: 1,
  };
  const kinds = [...Array(forward).fill("forward"), ...Array(backward).fill("backward")];
  m.threads = kinds.map((kind, index) => ({ index, kind: hogwild ? "both" : kind, batch: null }));
  for (const thread of m.threads) {
    thread.program = { both, forward: forwards, backward: backwards }[thread.kind](m, thread);
    resume(m, thread, 0);
  }
  return runTo(m, 0);
}

function resume(m, thread, seconds) {
  m.due.push({ thread, time: m.time + seconds, order: m.order++ });
}

/** Let a machine run until a time, from event to event. */
export function runTo(m, time) {
  for (;;) {
    const first = m.due.reduce((a, b) => (b.time < a.time || (b.time === a.time && b.order < a.order) ? b : a));
    if (first.time > time) break;
    m.due.splice(m.due.indexOf(first), 1);
    m.time = first.time;
    const wait = first.thread.program.next().value; // seconds, or a queue to wait at
    if (wait.waiting) wait.waiting.push(first.thread);
    else resume(m, first.thread, wait);
  }
  m.time = time;
  return m;
}

// -- the programs: each `yield` is a wait -----------------------------------------------------------------------------

function* both(m, thread) {
  const begins = (thread.index * (1 + m.beta)) / m.threads.length;
  if (begins) yield begins;
  for (;;) {
    const batch = take(m);
    yield* goForward(m, thread, batch);
    yield* goBackward(m, thread, batch);
  }
}

function* forwards(m, thread) {
  for (;;) {
    const batch = take(m);
    yield* get(m.free);
    yield* goForward(m, thread, batch);
    batch.since = m.time;
    put(m, m.ready, batch);
  }
}

function* backwards(m, thread) {
  for (;;) {
    yield* goBackward(m, thread, yield* get(m.ready));
    put(m, m.free, "view");
  }
}

function* get(queue) {
  while (!queue.items.length) yield queue;
  return queue.items.shift();
}

function put(m, queue, item) {
  queue.items.push(item);
  queue.waiting.splice(0).forEach((thread) => resume(m, thread, 0));
}

const take = (m) => ({ index: m.taken++, read: Array(LAYERS).fill(0), saw: 0 });

function* goForward(m, thread, batch) {
  for (const layer of range(LAYERS)) {
    batch.read[layer] = m.versions[layer];
    batch.saw += m.weights[layer] / LAYERS;
    yield* compute(m, thread, batch, layer, 1);
  }
  thread.batch = null;
}

function* goBackward(m, thread, batch) {
  for (const layer of range(LAYERS).reverse()) {
    yield* compute(m, thread, batch, layer, -1);
    if (m.update === "layer") write(m, thread, batch, layer);
  }
  if (m.update === "block") range(LAYERS).reverse().forEach((layer) => write(m, thread, batch, layer));
  thread.batch = null;
  m.done += 1;
}

function* compute(m, thread, batch, layer, way) {
  const seconds = (way > 0 ? 1 : m.beta) / LAYERS;
  Object.assign(thread, { batch, layer, way, since: m.time, until: m.time + seconds });
  yield seconds;
}

// -- the writes, and the marble ---------------------------------------------------------------------------------------

/**
 * The model is a marble in a bowl: it lies at the mean w of its layers' weights, its loss is w² / 2, and every layer is
 * pushed by what the batch's forward pass saw of w.  With a constant staleness this is `theory.delayed_descent`.
 */
function write(m, thread, batch, layer) {
  if (m.time > m.moved) [m.from, m.moved] = [shown(m), m.time];
  const staleness = m.versions[layer] - batch.read[layer];
  m.versions[layer] += 1;
  m.weights[layer] -= m.rate * batch.saw;
  const { index, saw } = batch, version = m.versions[layer];
  m.writes.push({ time: m.time, thread: thread.index, batch: index, layer, version, staleness, saw });
  if (m.writes.length > KEPT) m.writes.shift();
  if (m.out === null && Math.abs(marble(m)) > EDGE) [m.out, m.side] = [m.time, Math.sign(marble(m))];
}

export const EDGE = 2; // of the bowl; the marble begins at 1
export const marble = (m) => m.weights.reduce((sum, weight) => sum + weight, 0) / LAYERS;

/** Where the marble is seen: it rolls to its place within the time of a forward pass. */
export function shown(m) {
  const part = Math.min(1, m.time - m.moved);
  return m.from + (marble(m) - m.from) * part * (2 - part);
}

/** How stale a batch is by now: writes to the first layer since its forward pass read it. */
export const age = (m, batch) => m.versions[0] - batch.read[0];

/** The last writes: those of as many batches as there are threads. */
const latest = (m) => m.writes.slice(-LAYERS * m.threads.length);

/** Their mean staleness. */
export const staleness = (m) => latest(m).reduce((sum, write) => sum + write.staleness, 0) / (latest(m).length || 1);

/** Whether the marble has come to rest in the middle: none of them has seen it elsewhere. */
export const settled = (m) => m.done > m.threads.length && latest(m).every((write) => Math.abs(write.saw) < 0.2);

/** Batches in 120 s, once a machine runs evenly. */
export function evenly(settings) {
  const m = runTo(machine(settings), 60), before = m.done;
  return runTo(m, 180).done - before;
}
