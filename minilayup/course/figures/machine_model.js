// A simulation of threads that share one network: Hogwild!, or PD-ASGD with separate forward and backward threads.
//
// The threads mirror hogwild.py and pd_asgd.py in minilayup/methods. As in `VirtualClock`, the thread with the earliest
// wake-up time runs next, and ties go to the thread that started waiting first.

import { range } from "./living.js";

export const LAYERS = 4;
export const LIMIT = 2; // A run has diverged once |θ| exceeds this. θ starts at 1.
const KEPT = 400; // Number of recent updates that a simulation keeps.

/**
 * Create a simulation at time 0. A forward pass takes 1 s and a backward pass `beta` s, split equally among the layers.
 *
 * hogwild: Whether all forward + backward threads run both passes.
 * isStaggered: Whether the threads' starts are spread evenly over one step. This is the default for both methods,
 *   because a head start would look like a higher throughput.
 * slack: Number of batches that may be in flight beyond one per thread.
 * update: "layer" updates each layer immediately, and "block" updates all layers after the backward pass.
 * rate: Learning rate.
 */
export function machine(given) {
  const { hogwild = false, forward = 1, backward = 1, slack = 0, beta = 2, update = "layer", rate = 0.5 } = given;
  const { isStaggered = true } = given;
  const m = {
    hogwild, beta, update, rate, capacity: forward + slack, time: 0, taken: 0, done: 0, due: [], order: 0,
    free: { items: Array(forward + backward + slack).fill("context"), waiting: [] }, ready: { items: [], waiting: [] },
    versions: Array(LAYERS).fill(0), writes: [],
    weights: Array(LAYERS).fill(1), path: [[0, 1]], hasDiverged: false,
  };
  const kinds = [...Array(forward).fill("forward"), ...Array(backward).fill("backward")];
  m.threads = kinds.map((kind, index) => ({ index, kind: hogwild ? "both" : kind, batch: null }));
  for (const thread of m.threads) {
    thread.program = runThread(m, thread, isStaggered ? (thread.index * (1 + beta)) / kinds.length : 0);
    resume(m, thread, 0);
  }
  return runTo(m, 0);
}

function resume(m, thread, seconds) {
  m.due.push({ thread, time: m.time + seconds, order: m.order++ });
}

/** Advance the simulation to `time`, event by event. */
export function runTo(m, time) {
  for (;;) {
    const first = m.due.reduce((a, b) => (b.time < a.time || (b.time === a.time && b.order < a.order) ? b : a));
    if (first.time > time) break;
    m.due.splice(m.due.indexOf(first), 1);
    m.time = first.time;
    const wait = first.thread.program.next().value; // Seconds to sleep, or a queue to block on.
    if (wait.waiting) wait.waiting.push(first.thread);
    else resume(m, first.thread, wait);
  }
  m.time = time;
  return m;
}

// -- Threads, as generators that yield to wait ------------------------------------------------------------------------

function* runThread(m, thread, delay) {
  if (delay) yield delay;
  yield* { both, forward: forwards, backward: backwards }[thread.kind](m, thread);
}

function* both(m, thread) {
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
    put(m, m.free, "context");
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

// -- Updates and convergence ------------------------------------------------------------------------------------------

/**
 * Update one layer. The loss is θ² / 2, where θ is the mean of the layers' weights, and each layer steps against the θ
 * that the batch's forward pass read. With constant staleness, this is `theory.delayed_descent`.
 */
function write(m, thread, batch, layer) {
  const staleness = m.versions[layer] - batch.read[layer];
  m.versions[layer] += 1;
  m.weights[layer] -= m.rate * batch.saw;
  const { index, saw } = batch, version = m.versions[layer];
  m.writes.push({ time: m.time, thread: thread.index, batch: index, layer, version, staleness, saw });
  if (m.writes.length > KEPT) m.writes.shift();
  record(m);
}

/** Append θ to the path, with one point per instant. The path ends when the run diverges. */
function record(m) {
  if (m.hasDiverged) return;
  if (m.path.at(-1)[0] === m.time) m.path.pop();
  m.path.push([m.time, meanWeight(m)]);
  if (m.path.length > 4 * KEPT) m.path.shift();
  m.hasDiverged = Math.abs(meanWeight(m)) > LIMIT;
}

export const meanWeight = (m) => m.weights.reduce((sum, weight) => sum + weight, 0) / LAYERS;

/** Return a batch's current staleness: the updates to the first layer since its forward pass read that layer. */
export const age = (m, batch) => m.versions[0] - batch.read[0];

/** Return the most recent updates, covering as many batches as there are threads. */
const latest = (m) => m.writes.slice(-LAYERS * m.threads.length);

/** Return the mean staleness of the most recent updates. */
export const staleness = (m) => latest(m).reduce((sum, write) => sum + write.staleness, 0) / (latest(m).length || 1);

/** Return whether all recent updates were computed near the minimum. */
export const isNearMinimum = (m) =>
  m.done > m.threads.length && latest(m).every((write) => Math.abs(write.saw) < 0.2);

/** Count the batches finished in 120 s of steady state. */
export function countSteadyBatches(settings) {
  const m = runTo(machine(settings), 60), before = m.done;
  return runTo(m, 180).done - before;
}
