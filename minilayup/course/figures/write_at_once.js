// Lesson 05: the figure of machine.js with Hogwild! threads, comparing layer-wise and whole-model updates.

import { machine, runTo, staleness } from "./machine_model.js";
import { createFigure } from "./machine.js";

const pair = ({ threads, update, ...settings }) =>
  [update, update === "layer" ? "block" : "layer"].map((mode) =>
    ({ ...settings, hogwild: true, forward: threads, backward: 0, update: mode }));

export default createFigure({
  name: "WriteAtOnce",
  title: "Layer-wise and whole-model updates in Hogwild!",
  formerly: { UpdateWaterfall: {} },
  start: { threads: 2, update: "layer", beta: 2, rate: 1.2 },
  pair,
  names: ({ update }) => {
    const names = ["Layer-wise updates", "Whole-model updates"];
    return update === "layer" ? names : names.reverse();
  },
  pace: 1.5,
  bet: {
    question: "Two Hogwild! threads run half a step apart. If each updates the whole model after its backward pass, "
      + "every update has staleness 1. What is the mean staleness if each layer is updated as soon as its gradient "
      + "is ready?",
    label: "Your prediction", low: 0, high: 2, step: 0.1, value: 1, unit: "", runs: 18,
    shown: (guess) => [null, guess],
    outcome: (settings) => staleness(runTo(machine(pair(settings)[0]), 60)),
  },
  preview: {
    at: { update: "block", rate: 0.7, isAlone: true }, seconds: 17.2,
    caption: ["For comparison: two threads that update the whole model after each backward pass.",
      "Finished gradients (squares) wait until the pass ends, and each update has staleness 1."],
  },
});
