// The DOM side of a browser figure: controls, plot, description, playback and events. living.js defines the interface.

import { keepWorkOnAdvance, reuseFigure } from "./advance.js";
import { BLUE, GREY, ORANGE, escape, line, offeredBy, openingOf, read, titled, worded } from "./living.js";
import { openMeaning } from "./meaning.js";
import { holdSliders, watchGestures } from "./pointer.js";
import { isShortcut, shareKeys } from "./shortcuts.js";

const NARROW = 640; // Below this width in pixels, the wide layout's text would be too small to read.

const STYLE = `
.minilayup-living { max-width: 820px; font: 14px/1.45 system-ui, sans-serif;
  color: var(--jp-content-font-color1, var(--vscode-editor-foreground, CanvasText)); }
.minilayup-living form { display: flex; flex-wrap: wrap; gap: 4px 22px; align-items: center; margin: 4px 0; }
.minilayup-living :is(.top, .question) { display: grid; grid-template-columns: minmax(0, 1fr); }
.minilayup-living :is(.top, .question) > * { grid-area: 1 / 1; align-content: start; } /* Stacked to avoid layout shifts. */
.minilayup-living :is(.top form, .question span)[hidden] { display: flex; visibility: hidden; }
.minilayup-living .top label[hidden] { display: inline-flex; visibility: hidden; }
.minilayup-living :is(label, select) { max-width: 100%; }
.minilayup-living label { display: inline-flex; flex-wrap: wrap; gap: 2px 8px; align-items: center; }
.minilayup-living input[type=range] { width: 150px; accent-color: ${BLUE}; }
.minilayup-living output { min-width: 3.5em; font-weight: 600; font-variant-numeric: tabular-nums; }
.minilayup-living button, .minilayup-living select, .minilayup-living input[type=text] { font: inherit; color: inherit;
  background: transparent; border: 1px solid ${GREY}; border-radius: 6px; padding: 3px 10px; }
.minilayup-living option { color: CanvasText; background: Canvas; }
.minilayup-living button.main { background: ${BLUE}; border-color: ${BLUE}; color: #fff; font-weight: 600; }
.minilayup-living button { cursor: pointer; }
.minilayup-living :focus-visible { outline: 3px solid ${ORANGE}; outline-offset: 2px; }
.minilayup-living:focus { outline: none; } /* It is not a control, and only holds the focus. */
.minilayup-living svg { display: block; width: 100%; font-family: system-ui, sans-serif; }
.minilayup-living.narrow svg { max-width: 460px; }
.minilayup-living.narrow .top form[hidden] { display: none; } /* Stacked controls would leave a large gap. */
.minilayup-living [data-on] { cursor: grab; }
.minilayup-living svg:has([data-on]) { touch-action: pan-y pinch-zoom; }
.minilayup-living .question, .minilayup-living .words { margin: 4px 0; min-height: 1.45em; }
.minilayup-living .state { flex: 1 1 16em; } .minilayup-living summary { cursor: pointer; }
.minilayup-living .state input { width: 100%; box-sizing: border-box; }`;

function field({ name, label, options, low, high, step }) {
  const input = options
    ? `<select name="${name}"></select>`
    : `<input type="range" name="${name}" min="${low}" max="${high}" step="${step}"><output></output>`;
  return `<label>${escape(label)} ${input}</label>`;
}

/** Make the menu or slider `input` show a value of its control. */
function showValue(input, control, value, settings) {
  if (control.options) {
    const offered = offeredBy(control, settings);
    if (String(offered) !== String([...input.options].map((option) => option.value)))
      input.replaceChildren(...offered.map((choice) => new Option(control.options[choice], choice)));
  } else {
    input.nextElementSibling.value = worded(control, value);
    input.setAttribute("aria-valuetext", worded(control, value));
  }
  input.value = value;
}

/**
 * Display a figure in the element `root`.
 *
 * state: A State line with the initial settings.
 * data: Input for the figure's model.
 */
export function show(figure, root, { state = "", data = null } = {}) {
  if (reuseFigure(root, JSON.stringify([figure.name, state, data]))) return;
  const view = { settings: openingOf(figure), data,
    guess: figure.bet?.value ?? null, bet: null, told: !figure.bet, outcome: null, narrow: false };
  const calm = matchMedia("(prefers-reduced-motion: reduce)");
  let model, playing = false, seen = true, last = 0, frame = 0;

  root.classList.add("minilayup-living");
  Object.assign(root, { tabIndex: -1, role: "group", ariaLabel: figure.title });
  root.innerHTML = `<style>${STYLE}</style><b>${escape(figure.title)}</b>
    <p class="question"><span class="posed">${escape(figure.bet?.question ?? "")}</span>
      <span class="departed">The question was about other settings. Press Reset to return to them.</span></p>
    <div class="top"><form class="bet">${figure.bet ? field({ name: "bet", ...figure.bet }) : ""}
      <button class="main" type="submit">Submit prediction</button></form>
    <form class="controls"><button class="main play" type="button"></button>
      ${figure.controls.map((control) => field(control)).join("")}</form></div>
    <div class="picture"><svg role="img"></svg></div>
    <p class="words" role="status" aria-live="polite"></p>
    <form class="line"><button class="reset" type="button">Reset</button>
      <details class="state"><summary>Share these settings</summary><label>Copy this State line, or paste one here
      <input type="text" spellcheck="false"></label></details></form>`;
  // After Back or a reload, the browser would fill in the earlier values, without telling the figure.
  for (const form of root.querySelectorAll("form")) form.autocomplete = "off";
  shareKeys();
  keepWorkOnAdvance();
  holdSliders(root);
  const find = (what) => root.querySelector(what);
  const [asked, controls, svg, words, stated, play] = [".bet", ".controls", "svg", ".words", ".state input", ".play"].map(find);

  const getSize = () => (view.narrow ? figure.narrowSize : figure.size);
  const draw = () => {
    view.narrow = Boolean(figure.narrowSize) && root.clientWidth > 0 && root.clientWidth < NARROW;
    root.classList.toggle("narrow", view.narrow);
    svg.setAttribute("viewBox", `0 0 ${getSize().join(" ")}`);
    svg.innerHTML = figure.draw(model, view);
  };
  const isAskedCase = () => Object.entries(figure.bet?.at ?? {}).every(([name, value]) => view.settings[name] === value);
  const say = (more = "") => {
    const told = view.bet === null || !view.told || !isAskedCase() ? "" :
      ` You predicted ${worded(figure.bet, view.bet)}; the answer is ${worded(figure.bet, view.outcome)}.`;
    words.textContent = more || figure.say(model, view) + told;
    svg.setAttribute("aria-label", titled(figure, words.textContent));
  };
  const follow = () => { // Update the controls and the State line from the settings.
    asked.hidden = view.bet !== null || view.told;
    controls.hidden = !asked.hidden;
    find(".posed").hidden = !isAskedCase();
    find(".departed").hidden = isAskedCase();
    for (const control of figure.controls) {
      const input = controls.elements[control.name];
      input.closest("label").hidden = !view.told;
      showValue(input, control, view.settings[control.name], view.settings);
    }
    if (view.guess !== null) showValue(asked.elements.bet, figure.bet, view.guess, view.settings);
    play.textContent = playing ? "Pause" : over() ? "Replay" : "Play";
    stated.value = line(figure, view.settings, view.bet);
  };
  const over = () => figure.ends !== undefined && model.time >= figure.ends - 1e-9;
  const begin = () => {
    model = figure.start(view.settings, data, model);
  };
  const tell = () => { // Reveal the answer and expand the lesson's explanation.
    view.told = true;
    view.outcome = figure.bet.outcome(view.settings, data);
    openMeaning(root);
  };
  const pass = (seconds) => {
    const asking = view.bet !== null && !view.told, end = asking ? figure.bet.runs : figure.ends ?? Infinity;
    figure.advance(model, Math.min(seconds, end - model.time));
    if (asking && model.time >= end - 1e-9) {
      tell();
      playing = false; // Pause, because the description refers to this moment.
      follow();
      say();
    } else if (over()) {
      playing = false;
      follow();
      say();
    }
  };
  const tick = (now) => {
    frame = 0;
    if (!playing || !seen) return;
    pass((Math.min(now - last, 100) / 1000) * figure.pace);
    last = now;
    draw();
    frame = playing ? requestAnimationFrame(tick) : 0;
  };
  const go = () => {
    playing = true;
    if (calm.matches) { // Reduced motion: jump to the end, or ahead if the figure has no end.
      pass(view.told ? figure.ends ?? 10 * figure.pace : figure.bet.runs);
      playing = false;
      say();
    } else {
      words.textContent = ""; // Describe the plot only while it is paused.
      last = performance.now();
      frame ||= requestAnimationFrame(tick);
    }
    follow();
    draw();
  };
  const change = (settings, run = false) => { // Restart with new settings, and keep playing if already playing.
    view.settings = { ...view.settings, ...settings };
    for (const { name, value, isOffered } of figure.controls)
      if (isOffered && !isOffered(view.settings[name], view.settings)) view.settings[name] = value;
    begin();
    if (run) return go();
    if (figure.ends !== undefined && !playing) figure.advance(model, figure.ends);
    follow();
    draw();
    say();
  };
  const restore = (given) => {
    const found = read(figure, given);
    playing = false;
    Object.assign(view, { settings: found.settings, bet: found.bet, guess: found.bet, told: true, outcome: null });
    if (found.bet !== null) view.outcome = figure.bet.outcome(openingOf(figure), data);
    change({});
  };

  // Enter also clicks this button.
  find(".bet button").addEventListener("click", (event) => {
    event.preventDefault();
    view.bet = view.guess;
    if (figure.bet.sets) view.settings = { ...view.settings, [figure.bet.sets]: view.bet };
    begin();
    root.scrollIntoView({ block: "nearest" });
    go();
  });
  asked.addEventListener("input", () => {
    view.guess = figure.bet.options ? asked.elements.bet.value : Number(asked.elements.bet.value);
    follow();
    draw();
  });
  root.addEventListener("submit", (event) => event.preventDefault());
  controls.addEventListener("input", ({ target }) =>
    change({ [target.name]: target.localName === "select" ? target.value : Number(target.value) }, figure.lively));
  play.addEventListener("click", () => {
    if (playing) {
      playing = false;
      follow();
      say();
    } else {
      if (over()) begin();
      go();
    }
  });
  find(".reset").addEventListener("click", () => {
    playing = false;
    Object.assign(view, { settings: openingOf(figure) });
    model = undefined;
    begin();
    follow();
    draw();
    say();
  });
  const pasted = (event) => {
    event.preventDefault();
    try {
      restore(stated.value);
    } catch (error) {
      follow(); // Show the line that is still in use.
      say(error.message);
    }
  };
  stated.addEventListener("change", pasted);
  // JupyterLab sends no "change" event after Enter.
  stated.addEventListener("keydown", (event) => event.key === "Enter" && !isShortcut(event) && pasted(event));

  const board = find(".picture");
  const respond = (found, isFinal) => { // Apply the result of `figure.touch` or `figure.key`.
    if (!found) return;
    if (found.bet !== undefined && !asked.hidden) {
      asked.elements.bet.value = found.bet;
      view.guess = Number(asked.elements.bet.value);
      follow();
    } else if (found.settings && view.told) change(found.settings, figure.lively);
    draw();
    if (isFinal && !playing) say();
  };
  if (figure.touch) {
    watchGestures(svg, ({ clientX, clientY }, on, phase) => {
      const corner = svg.getBoundingClientRect(), scale = getSize()[0] / corner.width;
      const place = { x: (clientX - corner.left) * scale, y: (clientY - corner.top) * scale, on, phase };
      (figure.key ? board : root).focus({ preventScroll: true }); // A gesture does not move the focus by itself.
      respond(figure.touch(model, place, view), phase !== "move");
    });
  }
  if (figure.key) {
    board.tabIndex = 0; // Focus the wrapper so that the SVG remains an image with an accessible name.
    board.setAttribute("role", "application"); // Makes screen readers pass key presses through.
    board.setAttribute("aria-label", figure.title);
    root.addEventListener("keydown", (event) => {
      const isForControl = event.target === stated || (event.key === " " && event.target !== board);
      const found = !isShortcut(event) && !isForControl && figure.key(model, event.key, view);
      if (!found) return;
      event.preventDefault(); // A menu would choose the option with this initial.
      event.stopPropagation(); // JupyterLab would execute a command.
      respond(found, true);
    });
  }
  // Suspend the animation while the figure is off screen.
  const watch = new IntersectionObserver(([entry]) => {
    seen = entry.isIntersecting;
    if (seen && playing && !frame) {
      last = performance.now();
      frame = requestAnimationFrame(tick);
    }
  });
  watch.observe(root);
  // Redraw in the next frame, because changing the height inside this callback would trigger it again.
  const resize = new ResizeObserver(() => root.clientWidth < NARROW !== view.narrow && requestAnimationFrame(draw));
  resize.observe(root);

  begin();
  follow();
  draw();
  say();
  if (state) {
    try {
      restore(state);
    } catch (error) {
      say(error.message);
    }
  }
}
