// Helpers shared by all browser figures: SVG primitives, control values and State lines.
//
// Modules may use only the import and export forms documented by `bundle` in browser.py.
//
// A figure is the default export of its module. Its model is independent of drawing, and drawing is independent of the
// DOM, which page.js handles. A figure has these properties:
//
//   name       The first word of its State line.
//   title      The displayed title.
//   formerly   {OldName: {oldControl: control}}, to accept State lines of earlier figures. Use [control, convert] to
//              convert a value. `convert` returns undefined to drop it.
//   controls   An array of {name, label, value, low, high, step, unit} or {name, label, value, options: {value: text}}.
//              A menu whose options depend on other controls adds `isOffered(value, settings)`. It returns to its initial
//              value when the chosen option is no longer offered.
//   drawn      Optional. Settings that are entered in the plot, as an array of {name, pattern, rule}. Each is a string
//              that starts empty and must match `pattern`, which `rule` puts into words.
//   bet        The prediction: the fields of a control, plus `question`, `at` (the settings it is about), `runs` (model
//              seconds until the answer is revealed) and `outcome(settings, data)`. The optional `sets` names a control
//              that receives the predicted value. The optional `shown` is like `preview.at`, for the image of the answer
//              that the notebook stores.
//   preview    Optional. The case in the static image, as {at, seconds, caption}. It must not reveal the prediction's
//              answer. `at` overrides the initial settings, and the model runs for `seconds`. If `at` is an array, its
//              settings run one after another. `caption` holds two lines, which name the case and describe the plot.
//              They are drawn above it and form its alt text. Without `preview`, the image shows time 0.
//   ends       The model time at which playback stops. Without it, playback continues until it is paused.
//   lively     Whether changing a setting starts playback.
//   pace       Model seconds per wall-clock second.
//   size       [820, height] of the plot. Font sizes must be at least 13.
//   narrowSize [360, height] of the plot on a narrow screen, where `view.narrow` is true and panels are stacked.
//
// And these methods, where `view` is {settings, data, guess, bet, told, outcome, narrow}. `guess` is the value being
// entered (null in the preview), `bet` the submitted prediction, and `told` is true once the answer is revealed.
//
//   start(settings, data, before)  Return a model at time 0. `before` is the previous model, except after Reset.
//   advance(model, seconds)        Simulate event by event, so that the result does not depend on the step size.
//   draw(model, view)              Return the plot's SVG elements as a string.
//   say(model, view)               Describe the plot in a sentence, without revealing the answer at time 0.
//   touch(model, pointer, view)    Optional. Handle a gesture {x, y, on, phase}. `phase` is "move" during a drag, and
//                                  "drop" or "tap" on release. `on` is the data-on attribute of the pressed element.
//                                  Return {settings} or {bet} to change those, or true if the model changed.
//   key(model, key, view)          Optional. Handle an `event.key`, wherever in the figure the focus is. Return the same
//                                  as `touch`, or false to leave the key to the focused control.

export const BLUE = "#0072B2";
export const ORANGE = "#D55E00";
export const GREEN = "#009E73";
export const PINK = "#CC79A7";
export const GREY = "#7F7F7F";

export const range = (n) => [...Array(n).keys()];
export const clamp = (x, low, high) => Math.min(high, Math.max(low, x));
/** Return the radius of a circle whose volume shows a push-sum weight. It stays visible however small the weight is. */
export const massRadius = (unitRadius, mass) => unitRadius * Math.max(0.35, Math.cbrt(mass));
export const percent = (fraction) => `${Math.round(100 * fraction)}%`;

/** Return an SVG element as a string, for example tag("circle", {cx: 1, r: 2}). */
export const tag = (name, attributes, inside = "") =>
  `<${name}${Object.entries(attributes).map(([key, value]) => ` ${key}="${value}"`).join("")}>${inside}</${name}>`;

/** Return an SVG text element. `anchor` is "start", "middle" or "end". */
export const text = (x, y, words, { anchor = "start", size = 14, weight = 400, fill = "currentColor" } = {}) =>
  tag("text", { x, y, "text-anchor": anchor, "font-size": size, "font-weight": weight, fill }, escape(words));

export const escape = (words) =>
  String(words).replace(/[&<>"]/g, (letter) => ({ "&": "&amp;", "<": "&lt;", ">": "&gt;", '"': "&quot;" })[letter]);

/** Draw the prediction marker below a bar from 0 to 100%. It can be dragged until the prediction is submitted. */
export function flag(view, { left, width, y }) {
  if (view.guess === null || (view.told && view.bet === null)) return "";
  const x = left + (width * view.guess) / 100;
  return tag("g", view.bet === null ? { "data-on": "flag" } : {},
    tag("rect", { x: x - 30, y: y - 6, width: 60, height: 46, "fill-opacity": 0 })
    + tag("line", { x1: x, x2: x, y1: y - 4, y2: y + 24, stroke: ORANGE, "stroke-width": 4 })
    + text(x, y + 38, `prediction: ${view.guess}%`, { anchor: "middle", size: 13, weight: 650 }));
}

/** Convert the x coordinate of a dragged prediction marker to a percentage, rounded to a multiple of `step`. */
export const flagAt = (x, { left, width }, step = 1) =>
  Math.round((100 / step) * clamp((x - left) / width, 0, 1)) * step;

/** Return the plot's accessible name: the figure's title followed by its description. */
export const titled = (figure, words) => `${figure.title}${/[?!]$/.test(figure.title) ? "" : "."} ${words}`;

// -- Settings and State lines -----------------------------------------------------------------------------------------

export const settingsOf = (figure) => Object.fromEntries(figure.controls.map((control) => [control.name, control.value]));

/** Return the initial settings, which are those that the prediction is about. */
export const openingOf = (figure) => ({ ...settingsOf(figure), ...figure.bet?.at });

/** Return the values that a menu offers with these settings. */
export const offeredBy = ({ options, isOffered }, settings) =>
  Object.keys(options).filter((value) => isOffered?.(value, settings) ?? true);

/** Format a control's value as its option label, or as a number with its unit. */
export function worded(control, value) {
  if (control.options) return control.options[value];
  const digits = Math.max(...[control.low, control.step].map((number) => String(number).split(".")[1]?.length ?? 0));
  return `${Number(value).toFixed(digits)}${/^[%×]?$/.test(control.unit ?? "") ? "" : " "}${control.unit ?? ""}`;
}

/** Serialize the settings and the prediction as a State line. */
export function line(figure, settings, bet) {
  const pairs = Object.entries({ ...settings, predicted: bet ?? "" }).filter(([, value]) => value !== "");
  return [figure.name, ...pairs.map(([key, value]) => `${key}=${/^[\w.+-]+$/.test(value) ? value : `'${value}'`}`)].join(" ");
}

/** Return an object's own property. A name in a State line may also be an inherited one, such as "constructor". */
const lookUp = (object, name) => (Object.hasOwn(object ?? {}, name) ? object[name] : undefined);

/** Parse a State line of this figure or a predecessor into {settings, bet}. Throw an Error if it is invalid. */
export function read(figure, words) {
  const [name, ...pairs] = words.trim().match(/(?:[^\s'"]|'[^']*'|"[^"]*")+/g) ?? [""];
  const isFormer = name !== figure.name, renamed = isFormer ? lookUp(figure.formerly, name) : {};
  if (!renamed) throw new Error(`This State line belongs to “${name}”. Paste one from “${figure.name}”.`);
  const settings = settingsOf(figure), controls = [...figure.controls, ...figure.drawn ?? []];
  let bet = null;
  for (const pair of pairs) {
    const at = pair.indexOf("="), given = pair.slice(0, at), value = pair.slice(at + 1).replace(/['"]/g, "");
    if (at < 1) throw new Error(`“${pair}” in the State line is malformed. Write each setting as name=value.`);
    if (given === "predicted" && figure.bet) {
      if (!isFormer) bet = allowed({ name: given, ...figure.bet }, value);
      continue; // A predecessor's prediction answered a different question, so it is ignored.
    }
    const [named, change] = [lookUp(renamed, given) ?? given].flat(), meant = change ? change(value) : value;
    const control = controls.find((control) => control.name === named);
    if (control && meant !== undefined) settings[control.name] = allowed(control, meant, isFormer);
    else if (!isFormer)
      throw new Error(`Unknown control “${given}”. Use one of: ${controls.map((control) => control.name).join(", ")}.`);
  }
  return { settings, bet };
}

/** Return a value that the control can take, or throw an Error. A predecessor's finer steps are rounded. */
function allowed({ name, options, pattern, rule, low, high, step }, value, isFormer = false) {
  const refuse = (fix) => {
    throw new Error(`${name}=${value} is invalid. Use ${fix}.`);
  };
  if (options) return lookUp(options, value) ? value : refuse(`one of: ${Object.keys(options).join(", ")}`);
  if (pattern) return pattern.test(value) ? value : refuse(rule);
  const number = String(value).trim() === "" ? NaN : Number(value);
  const nearest = Number((low + step * Math.round((number - low) / step)).toFixed(9));
  if (nearest >= low && nearest <= high && (isFormer || Math.abs(number - nearest) < 1e-9)) return nearest;
  return refuse(step === 1 ? `a whole number from ${low} to ${high}` : `a number from ${low} to ${high} in steps of ${step}`);
}

// -- Static rendering -------------------------------------------------------------------------------------------------

const CAPTION_HEIGHT = 64;

/** Render the figure's preview as a standalone SVG document. */
export function still(figure, data) {
  const { at = {}, seconds = 0, caption } = figure.preview ?? {};
  const view = { bet: null, guess: null, told: false, outcome: null, narrow: false, data };
  let model;
  for (const overrides of [at].flat()) {
    view.settings = { ...openingOf(figure), ...overrides };
    model = figure.start(view.settings, data, model);
    figure.advance(model, seconds);
  }

  const width = figure.size[0], height = figure.size[1] + (caption ? CAPTION_HEIGHT : 0), plot = figure.draw(model, view);
  const content = !caption ? plot
    : text(2, 19, caption[0], { size: 15, weight: 650 }) + text(2, 40, caption[1])
      + tag("rect", { y: 51, width, height: 1, fill: GREY })
      + tag("g", { transform: `translate(0 ${CAPTION_HEIGHT})` }, plot);
  const description = caption?.join(" ") ?? figure.say(model, view);
  const about = { xmlns: "http://www.w3.org/2000/svg", viewBox: `0 0 ${width} ${height}`, role: "img", color: "#1b1b1b",
    "aria-label": escape(titled(figure, description)), "font-family": "system-ui, sans-serif" };
  return tag("svg", about, tag("rect", { width, height, fill: "#ffffff" }) + content) + "\n";
}
