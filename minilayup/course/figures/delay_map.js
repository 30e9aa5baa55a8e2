// Lesson 04: gradient descent with stale gradients, drawn as a ball in a bowl. A map records the outcome of each trial.

import { BLUE, GREEN, GREY, ORANGE, clamp, range, tag, text } from "./living.js";

// -- Model ------------------------------------------------------------------------------------------------------------

const MOST = 20, LOW = 0.02, HIGH = 2.4; // Maximum workers and learning rate range of the map.
const ENDS = 8, BATCH = 1, HURRY = 0.17; // Seconds per trial and per initial batch; playback accelerates.
const OUT = 2.2, FALL = 0.9; // Position of the bowl's rim, and seconds that the ball takes to fall off it.
const TRIES = 80; // Number of recent trials that the map keeps.

/** Return the next weight, using the gradient that was computed workers - 1 updates ago. */
export const next = (path, workers, rate) => path.at(-1) - rate * path.at(-workers);

/** Return the long-run outcome: "settles", "flies out", or "swings" exactly at the stability threshold. */
export function fate(workers, rate) {
  let path = Array(workers).fill(1);
  for (let swing = 0; swing < 20000; swing++) {
    for (const _ of range(4 * workers)) path.push(next(path, workers, rate));
    path = path.slice(-4 * workers);
    const widest = Math.max(...path.map(Math.abs));
    if (widest < 0.01) return "settles";
    if (widest > 100) return "flies out";
  }
  return "swings";
}

/** Return the largest learning rate, to two decimals, at which the descent converges. */
const largest = (workers) => range(200).findLast((k) => fate(workers, k / 100) === "settles") / 100;

function startBall({ workers, rate, show }, data, before = null) {
  const same = before?.workers === workers && before.rate === rate;
  if (same && before.show !== show) return { ...before, show }; // Only the overlay changed: keep the trial.
  const seen = before && before.time >= 1 && !over(before); // Record an interrupted trial after one second.
  const tries = seen ? noted(before) : before?.tries ?? [];
  return { workers, rate, show, tries, time: 0, path: Array(workers).fill(1), updates: 0, out: null, done: ENDS };
}

const over = (m) => m.time >= ENDS;

function noted({ tries, workers, rate }) {
  const others = tries.filter((one) => one.workers !== workers || one.rate !== rate);
  return [...others, { workers, rate, fate: fate(workers, rate) }].slice(-TRIES);
}

/** Return the playback time at which `updates` updates are done. Each worker applies one per batch. */
const when = (m, updates) => Math.log(1 + (HURRY * BATCH * updates) / m.workers) / HURRY;

function advance(m, seconds) {
  if (over(m)) return;
  const until = Math.min(m.time + seconds, ENDS);
  while (m.done === ENDS && when(m, m.updates + 1) <= until + 1e-9) {
    m.path.push(next(m.path, m.workers, m.rate));
    m.updates += 1;
    const time = when(m, m.updates);
    if (Math.abs(m.path.at(-1)) > OUT) Object.assign(m, { out: time, done: time + FALL });
    else if (m.path.slice(-4 * m.workers).every((place) => Math.abs(place) < 0.02)) m.done = time; // Converged.
  }
  m.time = until >= m.done ? ENDS : until;
  if (over(m)) m.tries = noted(m);
}

// -- Drawing ----------------------------------------------------------------------------------------------------------

const MAP = { x: 478, y: 28, width: 330, height: 320 }, STEP = MAP.width / MOST, KEY = 412;
const across = (workers) => MAP.x + STEP * (workers - 0.5);
const down = (rate) => MAP.y + (MAP.height * Math.log(HIGH / rate)) / Math.log(HIGH / LOW);
const BOWL = { x: 208, y: 196, wide: 74, deep: 31 }, BALL = 11, PATH = { y: 226, batch: 23, batches: 8 };

const many = (n, what) => `${n} ${what}${n === 1 ? "" : "s"}`;
const INK = { stroke: "currentColor", "stroke-width": 2.5 }, MIDDLE = { anchor: "middle" };

const border = (workers) => 2 * Math.sin(Math.PI / (4 * workers - 2));

function line(places, look) {
  const points = places.map((place) => place.map((at) => at.toFixed(1)).join(",")).join(" ");
  return tag("polyline", { points, fill: "none", "stroke-linejoin": "round", "stroke-linecap": "round", ...look });
}

function mark({ workers, rate, fate, x = across(workers), y = down(rate) }) {
  const dot = { cx: x, cy: y, r: 5.5, fill: fate === "settles" ? BLUE : "none", stroke: BLUE, "stroke-width": 2 };
  const cross = { d: `M${x - 4.5} ${y - 4.5}l9 9m0 -9l-9 9`, stroke: ORANGE, "stroke-width": 3.5 };
  return fate === "flies out" ? tag("path", cross) : tag("circle", dot);
}

/** Draw a network's critical learning rate, scaled to match the quadratic's for one worker. */
const critical = ([workers, share], fill) => triangle(across(workers), down(2 * share), fill);
const triangle = (x, y, fill) => tag("path", { fill, stroke: "currentColor", d: `M${x} ${y - 9}l8 15h-16z` });

const law = () =>
  line(range(8 * MOST - 7).map((k) => [across(1 + k / 8), down(border(1 + k / 8))]), INK)
    + line([[MAP.x, KEY - 5], [MAP.x + 24, KEY - 5]], INK) + text(MAP.x + 32, KEY, "the law");

const network = (data) =>
  triangle(MAP.x + 118, KEY - 5, GREEN) + text(MAP.x + 132, KEY, "a real network")
    + (data?.network ?? []).map((one) => critical(one, GREEN)).join("")
    + (data?.own?.length ? triangle(MAP.x + 258, KEY - 5, ORANGE) + text(MAP.x + 272, KEY, "yours") : "")
    + (data?.own ?? []).map((one) => critical(one, ORANGE)).join("");

function map(m, { settings, guess, told, bet, data }) {
  const asked = !told && bet === null, low = MAP.y + MAP.height;
  const x = across(m.workers), y = down(asked ? guess ?? m.rate : m.rate);
  const mine = !asked ? "" : guess === null ? text(x, y + 5, "?", MIDDLE) : text(x + 18, y + 5, "your bet");
  const axes = [1, 4, 8, 12, 16, 20].map((n) => text(across(n), low + 18, n, MIDDLE))
    .concat([0.02, 0.05, 0.1, 0.2, 0.5, 1, 2].map((rate) => text(MAP.x - 8, down(rate) + 5, rate, { anchor: "end" })));
  return text(MAP.x, 16, "Learning rate", { weight: 650 })
    + mark({ x: MAP.x + 180, y: 11, fate: "settles" }) + text(MAP.x + 190, 16, "settles")
    + mark({ x: MAP.x + 258, y: 11, fate: "flies out" }) + text(MAP.x + 268, 16, "flies out")
    + axes.join("") + text(MAP.x + MAP.width / 2, low + 40, "workers that never wait", { ...MIDDLE, weight: 650 })
    + tag("g", { "data-on": "map" }, tag("rect", { ...MAP, rx: 4, fill: GREY, "fill-opacity": 0.1, stroke: GREY })
      + (settings.show === "tries" ? "" : law()) + m.tries.map(mark).join("")
      + (settings.show === "network" ? network(data) : "")
      + tag("circle", { cx: x, cy: y, r: 11, fill: "none", ...INK }) + mine);
}

/** Return the coordinates of weight `theta` on the bowl, raised by `lift` along the normal. */
function place(theta, lift = 0) {
  const slope = (2 * BOWL.deep * theta) / BOWL.wide, long = Math.hypot(1, slope);
  return [BOWL.x + BOWL.wide * theta - (lift * slope) / long, BOWL.y - BOWL.deep * theta ** 2 - lift / long];
}

/** Interpolate the weight between two updates. */
function where(m) {
  const from = when(m, m.updates), part = clamp((m.time - from) / (when(m, m.updates + 1) - from), 0, 1);
  return m.path.at(-1) + part * (next(m.path, m.workers, m.rate) - m.path.at(-1));
}

/** Return the coordinates of a diverged ball as it falls over the rim. */
function flying(m) {
  const side = Math.sign(m.path.at(-1)), part = clamp((m.time - m.out) / FALL, 0, 1), [x, y] = place(side * OUT, BALL);
  return [x + side * 40 * part, y + (BOWL.y - BALL - y) * part ** 2 - 70 * part * (1 - part)];
}

/** Draw the stale gradient as a tangent at the weight where it was computed. */
function slope(theta) {
  const [x, y] = place(theta), tilt = (-2 * BOWL.deep * theta) / BOWL.wide, half = 26 / Math.hypot(1, tilt);
  return line([[x - half, y - half * tilt], [x + half, y + half * tilt]], { stroke: ORANGE, "stroke-width": 6 })
    + text(BOWL.x, 66, "it rolls on the orange slope", MIDDLE);
}

function bowl(m) {
  const out = m.out !== null, theta = out ? clamp(m.path.at(-1), -OUT, OUT) : where(m), age = m.workers - 1;
  const [cx, cy] = out ? flying(m) : place(theta, BALL);
  const title = `${many(m.workers, "worker")}: each slope is ${age ? `${many(age, "update")} old` : "fresh"}`;
  return text(BOWL.x, 16, title, { ...MIDDLE, size: 16, weight: 650 })
    + line(range(45).map((k) => place((k - 22) / 10)), { ...INK, "stroke-width": 3 })
    + (out ? "" : slope(m.path.at(-m.workers))) + (m.updates ? trail(m, theta) : "")
    + tag("circle", { cx, cy, r: BALL, fill: out ? ORANGE : BLUE });
}

/** Draw the trajectory, newest point on top, and mark where the current gradient was computed. */
function trail(m, theta) {
  const late = m.out === null ? (Math.expm1(HURRY * m.time) / (HURRY * BATCH)) * m.workers - m.updates : 0;
  const age = (back) => (late + back) / m.workers; // In batches.
  const spot = ([at, age]) => [BOWL.x + BOWL.wide * clamp(at, -OUT, OUT), PATH.y + PATH.batch * Math.max(age, 0)];
  const seen = range(m.updates + 1).filter((back) => age(back) <= PATH.batches);
  const places = [[theta, 0], ...seen.map((back) => [m.path.at(-1 - back), age(back)])];
  const way = line(places.map(spot), { stroke: BLUE, "stroke-width": 2.5 });
  if (m.out !== null || m.workers === 1) return way;
  const read = m.path.at(-m.workers), [x, y] = spot([read, age(m.workers - 1)]);
  return line([place(read), [x, y]], { stroke: ORANGE, "stroke-width": 1.5, "stroke-dasharray": "2 4" })
    + way + tag("circle", { cx: x, cy: y, r: 4.5, fill: ORANGE });
}

// -- Description ------------------------------------------------------------------------------------------------------

const ENDINGS = {
  settles: ["settles", "swings less and less: it settles"],
  "flies out": ["flies out", "swings more and more: it flies out in the end"],
  swings: ["", "swings for ever: this is the border itself"],
};

function say(m, { settings, told, data }) {
  const { workers, rate } = m, who = many(workers, "worker"), age = many(workers - 1, "update");
  if (m.time === 0) return `A ball in a bowl. With ${who} it will roll on slopes that are ${age} old.`;
  const does = ENDINGS[fate(workers, rate)][m.done === ENDS ? 1 : 0];
  const found = `With ${who} and learning rate ${rate.toFixed(2)} the ball ${does}.`;
  if (!told) return found;
  const eight = data?.network?.find(([workers]) => workers === 8);
  if (settings.show === "network" && eight)
    return `${found} Eight workers leave the ball ${Math.round(50 * border(8))} % of one worker's largest learning `
      + `rate, and a real network ${Math.round(100 * eight[1])} %.`;
  if (settings.show !== "tries") return `${found} The law is 2 sin(π / (4τ + 2)), with τ = workers − 1.`;
  const tries = m.tries.length;
  return `${found} ${tries < 5 ? "Click on the map: where is the border?" : `After ${tries} tries: is there a law?`}`;
}

const snap = (value, step) => Number((Math.round(value / step) * step).toFixed(2));

function touch(m, { x, y, on, phase }) {
  if (on !== "map" || phase === "up") return null;
  const rate = HIGH / (HIGH / LOW) ** clamp((y - MAP.y) / MAP.height, 0, 1);
  const settings = { workers: clamp(Math.ceil((x - MAP.x) / STEP), 1, MOST), rate: snap(rate, 0.01) };
  if (phase === "move" && settings.workers === m.workers && settings.rate === m.rate) return null;
  return { bet: clamp(snap(rate, 0.05), 0.05, 2), settings };
}

export default {
  name: "DelayMap",
  title: "A ball that rolls on old slopes",
  formerly: { StalenessLab: { tau: ["workers", (tau) => Number(tau) + 1], a: "rate" } },
  controls: [
    { name: "workers", label: "Workers", low: 1, high: MOST, step: 1, value: 8, unit: "" },
    { name: "rate", label: "Learning rate", low: LOW, high: HIGH, step: 0.01, value: 1, unit: "" },
    { name: "show", label: "On the map", value: "tries",
      options: { tries: "your tries", law: "and the law", network: "and a real network" } },
  ],
  bet: {
    question: "The ball moves by learning rate × slope. With one worker it settles with any learning rate below 2. "
      + "Eight workers do not wait for each other, so each slope is 7 updates old. What is the largest learning rate "
      + "with which the ball still settles?",
    label: "Your bet", low: 0.05, high: 2, step: 0.05, value: 1, unit: "", at: { workers: 8 }, sets: "rate", runs: ENDS,
    outcome: () => largest(8),
  },
  start: startBall,
  advance,
  ends: ENDS,
  pace: 1,
  lively: true,
  size: [820, 420],
  draw: (m, view) => map(m, view) + bowl(m),
  say,
  touch,
};
