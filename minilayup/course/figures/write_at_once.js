// Lesson 05: the figure of machine.js with Hogwild! threads, comparing layer-wise and block updates.

import { machine, runTo, staleness } from "./machine_model.js";
import { opened } from "./machine.js";

const pair = ({ threads, update, ...own }) =>
  [update, update === "layer" ? "block" : "layer"].map((way) =>
    ({ ...own, hogwild: true, forward: threads, backward: 0, update: way }));

export default opened({
  name: "WriteAtOnce",
  title: "Two threads, one network: when is a layer written?",
  formerly: { UpdateWaterfall: {} },
  start: { threads: 2, update: "layer", beta: 2, rate: 1.2 },
  pair,
  names: ({ update }) => {
    const names = ["Each layer at once", "All layers after the pass"];
    return update === "layer" ? names : names.reverse();
  },
  pace: 1.5,
  bet: {
    question: "Two Hogwild! threads share the weights, half a step apart. If they write all layers after the backward "
      + "pass, each write has staleness 1: the other thread has written once meanwhile. Here they write each layer as "
      + "soon as its gradient is there. What is the mean staleness?",
    label: "Your bet", low: 0, high: 2, step: 0.1, value: 1, unit: "", runs: 18,
    shown: (guess) => [null, guess],
    outcome: (settings) => staleness(runTo(machine(pair(settings)[0]), 60)),
  },
});
