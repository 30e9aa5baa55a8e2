"""CSS selectors, and JavaScript functions that the tests evaluate in the page."""

OUTPUTS = ":is(.jp-OutputArea-output, .jp-RenderedMarkdown)"
NO_NAME = "Image"  # The name that JupyterLab 4.6 gives an <img> without alt text.
ANY_FIGURE = ":is(.minilayup-figure, .minilayup-living)"
BROWSER_FIGURE = ".minilayup-living"


OPENED = """path => {
  const dialog = document.querySelector('.jp-Dialog'), panel = window.jupyterapp?.shell?.currentWidget;
  if (dialog) return dialog.textContent;
  return panel?.context?.path === path && panel.context.isReady
    && panel.sessionContext.session?.kernel?.status === 'idle' && 'opened';
}"""

RUN = """() => {
  const panel = jupyterapp.shell.currentWidget;
  window.minilayupTest = {panel, errors: [], ran: null, changed: 0, unanswered: new Set()};
  new MutationObserver(() => { minilayupTest.changed = performance.now(); }).observe(
    panel.content.node, {childList: true, characterData: true, subtree: true});
  panel.sessionContext.session.anyMessage.connect((_, {msg: {header}, direction}) => {
    if (direction === 'send' && ['execute_request', 'comm_msg'].includes(header.msg_type))
      minilayupTest.unanswered.add(header.msg_id);
  });
  panel.sessionContext.iopubMessage.connect((_, {header, parent_header, content}) => {
    if (content.execution_state === 'idle' && minilayupTest.unanswered.delete(parent_header.msg_id))
      minilayupTest.changed = performance.now();
    if (header.msg_type === 'error') minilayupTest.errors.push(content.traceback.join('\\n'));
    if (header.msg_type === 'stream' && content.name === 'stderr') minilayupTest.errors.push(content.text);
  });
  jupyterapp.commands.execute('notebook:run-all-cells').then(ran => { minilayupTest.ran = String(ran); });
}"""

# The kernel's status is not enough: it stays "idle" until a request has reached the kernel.
IDLE = """() => minilayupTest.unanswered.size === 0 && performance.now() - minilayupTest.changed > 200
  && !minilayupTest.panel.content.node.textContent.includes('Loading widget...')"""

RECORD_COMMANDS = """() => {
  minilayupTest.commands = [];
  jupyterapp.commands.execute = async command => { minilayupTest.commands.push(command); };
}"""

# JupyterLab executes a key's command in a promise, which has settled by the next task.
RECORDED_COMMANDS = """async () => {
  await new Promise(done => setTimeout(done));
  delete jupyterapp.commands.execute;
  return minilayupTest.commands;
}"""

# The editor cannot take the focus until JupyterLab has scrolled to it, so this is repeated until it returns true.
EDIT_FIRST_CELL = """() => {
  const notebook = minilayupTest.panel.content;
  notebook.activeCellIndex = notebook.widgets.findIndex(cell => cell.model.type === 'code' && !cell.inputHidden);
  notebook.activeCell.editor?.focus();
  if (document.activeElement.matches('.cm-content')) return true;
  notebook.scrollToItem(notebook.activeCellIndex);
}"""

NOT_RUN = """() => minilayupTest.panel.content.widgets.map(cell => cell.model).filter(
  cell => cell.type === 'code' && cell.sharedModel.source.trim() && !cell.executionCount
).map(cell => 'this cell was not run: ' + cell.sharedModel.source)"""

TRACEBACKS = """() => [
  ...minilayupTest.panel.content.widgets.filter(cell => cell.model.type === 'code').flatMap(
    cell => cell.model.outputs.toJSON().filter(output => output.output_type === 'error').map(
      output => `${output.ename}: ${output.evalue}`)),
  ...[...document.querySelectorAll('.jp-OutputArea-output')].map(output => output.textContent).filter(
    text => /Traceback .most recent call last|Javascript Error/.test(text)),
]"""


CLIPPED = """figure => {
  const area = figure.closest('.jp-OutputArea-output').getBoundingClientRect(), faults = [];
  for (const part of figure.querySelectorAll('*')) {
    const box = part.getBoundingClientRect();
    if (!box.width || part.parentElement.closest('svg, .noUi-base')) continue;
    if (box.right > area.right + 1 || box.left < area.left - 1)
      faults.push(`${part.localName}.${part.classList} from ${box.left} to ${box.right}, `
        + `in an area from ${area.left} to ${area.right}`);
    if (part.matches('.noUi-base, input, select, svg') && box.width < 40)
      faults.push(`${part.localName}.${part.classList} is ${box.width} pixels wide`);
  }
  return faults;
}"""

CLIPPED_LABELS = """svg => {
  const frame = svg.getBoundingClientRect();
  return [...svg.querySelectorAll('text')].filter(label => {
    const box = label.getBoundingClientRect(), slack = box.height / 5; // The box is taller than the glyphs.
    return box.width > 0 && (box.left < frame.left - 1 || box.right > frame.right + 1
      || box.top < frame.top - slack || box.bottom > frame.bottom + slack);
  }).map(label => label.textContent);
}"""

# Finds errors of MathJax and KaTeX, and LaTeX that was not recognized as a formula.
BROKEN_FORMULAS = r"""selector => [...document.querySelectorAll(selector)].flatMap(root => {
  const copy = root.cloneNode(true);
  const errors = [...copy.querySelectorAll('mjx-merror, mtext[mathcolor=red], .math:not(:has(.katex))')];
  const faults = errors.map(error => `${error.title ?? ''} ${error.textContent}`);
  copy.querySelectorAll('pre, code, script, style, .math, mjx-container').forEach(part => part.remove());
  return [...faults, ...copy.textContent.match(/.{0,30}(\$[^\s\d]|\S\$|\\[a-z]{2,}).{0,30}/g) ?? []];
})"""

TEXT_COLORS = """figure => {
  const opaque = color => !/^transparent$|^rgba\\(.*, 0\\)$|^none$/.test(color), found = new Set();
  for (const label of figure.querySelectorAll('svg text, .minilayup-words, label, b')) {
    if (!label.textContent.trim() || getComputedStyle(label).visibility === 'hidden') continue;
    const style = getComputedStyle(label), drawn = label.closest('svg'), foreground = drawn ? style.fill : style.color;
    label.scrollIntoView({block: 'center', inline: 'center'});
    const box = label.getBoundingClientRect();
    // A shape behind the text, such as a numbered ball, is its background.
    const shape = drawn && document.elementsFromPoint(box.x + box.width / 2, box.y + box.height / 2).find(
      part => part !== label && part.closest('svg') === drawn && part.matches('rect, circle, path, ellipse')
        && opaque(getComputedStyle(part).fill) && getComputedStyle(part).fillOpacity > 0.5);
    let behind = label;
    while (behind.parentElement && !(behind instanceof HTMLElement && opaque(getComputedStyle(behind).backgroundColor)))
      behind = behind.parentElement;
    const background = shape ? getComputedStyle(shape).fill : getComputedStyle(behind).backgroundColor;
    found.add(JSON.stringify([foreground, background]));
  }
  return [...found].map(JSON.parse);
}"""
