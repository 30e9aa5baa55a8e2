// Lesson 06: the figure of machine.js with an adjustable queue between the forward and backward threads.

import { createFigure } from "./machine.js";
import { countSteadyBatches } from "./machine_model.js";

const pair = (settings) =>
  [settings.slack, 0].map((slack) => ({ ...settings, slack, update: "block", isStaggered: false }));

export default createFigure({
  name: "Pool",
  title: "A queue between forward and backward threads",
  formerly: { RatioMachine: {} },
  start: { forward: 1, backward: 1, slack: 8, beta: 2, rate: 0.5 },
  pair,
  names: ({ slack }) => [`Slack ${slack}`, "Baseline with slack 0"],
  pace: 3.5,
  bet: {
    question: "A forward thread needs 1 s per batch and feeds a backward thread that needs 2 s. You make room for 8 "
      + "more batches in the queue between them (slack 8). By how much does the throughput increase?",
    label: "Your prediction", low: 0, high: 100, step: 5, value: 50, unit: "%", runs: 40,
    shown: (guess, [, other]) => [other.done * (1 + guess / 100), null],
    outcome(settings) {
      const [withSlack, baseline] = pair(settings).map(countSteadyBatches);
      return 100 * (withSlack / baseline - 1);
    },
  },
  preview: {
    at: { slack: 4, rate: 0.2, isAlone: true }, seconds: 35.6,
    caption: ["Example: one forward thread, one backward thread and a queue for five batches.",
      "Batches move through four layers to the loss, wait in the queue, and return in the backward pass."],
  },
});
