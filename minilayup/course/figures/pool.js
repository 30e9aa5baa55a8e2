// Lesson 06: the figure of machine.js with an adjustable queue between the forward and backward threads.

import { opened } from "./machine.js";
import { evenly } from "./machine_model.js";

const pair = (settings) => [settings.slack, 0].map((slack) => ({ ...settings, slack, update: "block" }));

export default opened({
  name: "Pool",
  title: "A forward thread, a backward thread, and what waits between them",
  formerly: { RatioMachine: {} },
  start: { forward: 1, backward: 1, slack: 8, beta: 2, rate: 0.5 },
  pair,
  names: ({ slack }) => [`${slack} more may wait`, "No more may wait"],
  pace: 3.5,
  bet: {
    question: "One forward thread feeds one backward thread, which takes twice as long for a batch. "
      + "You let up to 8 more batches wait between them. How many more batches are done in the same time?",
    label: "Your bet", low: 0, high: 100, step: 5, value: 50, unit: "% more", runs: 40,
    shown: (guess, [, other]) => [other.done * (1 + guess / 100), null],
    outcome(settings) {
      const [more, none] = pair(settings).map(evenly);
      return 100 * (more / none - 1);
    },
  },
});
