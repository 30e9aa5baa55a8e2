// Seeded random numbers, so that every reader sees the same figure.

const STEP = 0x6d2b79f5;

/** Create a generator of uniform numbers in [0, 1) (mulberry32). */
export const draws = (seed) => () => {
  seed = (seed + STEP) | 0;
  let t = Math.imul(seed ^ (seed >>> 15), 1 | seed);
  t = (t + Math.imul(t ^ (t >>> 7), 61 | t)) ^ t;
  return ((t ^ (t >>> 14)) >>> 0) / 2 ** 32;
};

/** Return a standard normal sample that is determined by the integer `number`. */
export function normal(number) {
  const seed = Math.imul(number + 1, STEP), even = (from) => draws(from - STEP)();
  return Math.sqrt(-2 * Math.log(1 - even(seed))) * Math.cos(2 * Math.PI * even(seed ^ 0x5bd1e995));
}
