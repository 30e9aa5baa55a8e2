// What every living figure shares: the bet, the controls, Play, the State line, and the words that read the picture.
//
// A figure is an object.  Its model knows nothing of the picture, and the picture nothing of the page:
//
//   name, title       the name is the first word of its State line
//   formerly          {OldName: {old control: control}}: State lines of older figures that it takes, too; [control, change]
//                     where an old value has to be changed, or has no place here (undefined)
//   controls          [{name, label, value, low, high, step, unit}, or {name, label, value, options: {value: words}}]
//   bet               {question, label, value, low, high, step, unit, or options, at: {control: value}, runs: seconds,
//                     outcome(settings)}: asked first, about the settings `at`; told after `runs` seconds of the model;
//                     with `sets: control` the figure runs with what the reader bets
//   start(settings, data, before)  a model at time 0; before: the one that it follows, unless the reader has reset all
//   advance(model, s) let s seconds pass, from event to event, so that the size of the steps changes nothing
//   ends              the model's time at which Play stops; without it the figure goes on until somebody pauses it
//   lively            true: it runs whenever a setting has moved
//   pace              seconds of the model in one second of the reader's
//   size              [width, height] of the picture; text in it is at least 13 high
//   draw(model, view) the picture's SVG elements, as text; view: {settings, bet, told, outcome}
//   say(model, view)  the sentence that reads the picture; at time 0 it gives nothing away
//   touch(model, place, view)  optional: the pointer is at {x, y, on, phase: "down" | "move" | "up"}, `on` being the data-on
//                     of what it went down on; returns {settings} or {bet} to change them, true if the model has changed
//   key(model, key, view)  optional: a key was pressed in the picture, as event.key has it; returns whether it means anything

export const BLUE = "#0072B2";
export const ORANGE = "#D55E00";
export const GREEN = "#009E73";
export const PINK = "#CC79A7";
export const GREY = "#7F7F7F";

export const range = (n) => [...Array(n).keys()];
export const clamp = (x, low, high) => Math.min(high, Math.max(low, x));

/** An SVG element as text: tag("circle", {cx: 1, r: 2}). */
export const tag = (name, attributes, inside = "") =>
  `<${name}${Object.entries(attributes).map(([key, value]) => ` ${key}="${value}"`).join("")}>${inside}</${name}>`;

/** Words in the picture; options: anchor ("start", "middle", "end"), size, weight, fill. */
export const text = (x, y, words, { anchor = "start", size = 14, weight = 400, fill = "currentColor" } = {}) =>
  tag("text", { x, y, "text-anchor": anchor, "font-size": size, "font-weight": weight, fill }, escape(words));

export const escape = (words) =>
  String(words).replace(/[&<>"]/g, (letter) => ({ "&": "&amp;", "<": "&lt;", ">": "&gt;", '"': "&quot;" })[letter]);

/** The reader's bet, below a bar from 0 to 100 % at {left, width, y}; it can be dragged until it is made. */
export function flag(view, { left, width, y }) {
  if (view.guess === null || (view.told && view.bet === null)) return "";
  const x = left + (width * view.guess) / 100;
  return tag("g", view.bet === null ? { "data-on": "flag" } : {},
    tag("rect", { x: x - 30, y: y - 6, width: 60, height: 46, "fill-opacity": 0 })
    + tag("line", { x1: x, x2: x, y1: y - 4, y2: y + 24, stroke: ORANGE, "stroke-width": 4 })
    + text(x, y + 38, `your bet: ${view.guess} %`, { anchor: "middle", size: 13, weight: 650 }));
}

/** The bet, in steps of so many per cent, if its flag is dragged to x. */
export const flagAt = (x, { left, width }, step = 1) =>
  Math.round((100 / step) * clamp((x - left) / width, 0, 1)) * step;

/** What the picture says to those who do not see it. */
export const titled = (figure, words) => `${figure.title}${/[?!]$/.test(figure.title) ? "" : "."} ${words}`;

// -- settings, and the line that holds them ---------------------------------------------------------------------------

export const settingsOf = (figure) => Object.fromEntries(figure.controls.map((control) => [control.name, control.value]));

/** The settings of the question, with which the figure opens. */
export const openingOf = (figure) => ({ ...settingsOf(figure), ...figure.bet?.at });

/** The value in a control's words, with its unit. */
export function worded(control, value) {
  if (control.options) return control.options[value];
  const digits = Math.max(0, -Math.floor(Math.log10(control.step) + 1e-9));
  return `${Number(value).toFixed(digits)}${control.unit ? ` ${control.unit}` : ""}`;
}

/** The figure's settings and the bet as one line that can be pasted elsewhere. */
export function line(figure, settings, bet) {
  const pairs = Object.entries({ ...settings, ...(bet === null ? {} : { predicted: bet }) });
  return [figure.name, ...pairs.map(([key, value]) => `${key}=${/^[\w.+-]+$/.test(value) ? value : `'${value}'`}`)].join(" ");
}

/** {settings, bet} of such a line, or of an older figure's; throws an Error that says what is wrong with it. */
export function read(figure, words) {
  const [name, ...pairs] = words.trim().match(/(?:[^\s'"]|'[^']*'|"[^"]*")+/g) ?? [""];
  const renamed = name === figure.name ? {} : figure.formerly?.[name];
  if (!renamed) throw new Error(`This is the State line of “${name}”, and the figure is “${figure.name}”.`);
  const settings = settingsOf(figure);
  let bet = null;
  for (const pair of pairs) {
    const at = pair.indexOf("="), given = pair.slice(0, at), value = pair.slice(at + 1).replace(/['"]/g, "");
    if (at < 1) throw new Error(`“${pair}” in the line is not of the form name=value.`);
    if (given === "predicted") {
      if (name === figure.name) bet = allowed({ name: given, ...figure.bet }, value);
      continue; // an older figure asked something else
    }
    const [named, change] = [renamed[given] ?? given].flat(), meant = change ? change(value) : value;
    const control = figure.controls.find((control) => control.name === named);
    if (control && meant !== undefined) settings[control.name] = allowed(control, meant);
    else if (name === figure.name) throw new Error(`There is no “${given}” here, only ${Object.keys(settings).join(", ")}.`);
  }
  return { settings, bet };
}

function allowed({ name, options, low, high }, value) {
  if (options) {
    if (!(value in options)) throw new Error(`${name}=${value} is not allowed: ${Object.keys(options).join(", ")} are.`);
    return value;
  }
  if (value === "" || !(Number(value) >= low && Number(value) <= high))
    throw new Error(`${name}=${value} is not allowed: it is from ${low} to ${high}.`);
  return Number(value);
}

// -- the picture by itself --------------------------------------------------------------------------------------------

/** The picture at the moment of the question, as an SVG file. */
export function still(figure, data) {
  const settings = openingOf(figure), [width, height] = figure.size;
  const view = { settings, bet: null, guess: null, told: false, outcome: null, data }, model = figure.start(settings, data);
  const about = { xmlns: "http://www.w3.org/2000/svg", viewBox: `0 0 ${width} ${height}`, role: "img", color: "#1b1b1b",
    "aria-label": escape(titled(figure, figure.say(model, view))), "font-family": "system-ui, sans-serif" };
  return tag("svg", about, tag("rect", { width, height, fill: "#ffffff" }) + figure.draw(model, view)) + "\n";
}
