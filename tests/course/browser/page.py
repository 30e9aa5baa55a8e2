"""A page object that drives a JupyterLab notebook with the keyboard."""

import os
from functools import cached_property
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
from colors import contrast

from tests.course.browser.lab import TIMEOUT, Lab
from tests.course.browser.scripts import (
    ANY_FIGURE,
    BROWSER_FIGURE,
    CLIPPED,
    EDIT_FIRST_CELL,
    IDLE,
    NO_NAME,
    NOT_RUN,
    OPENED,
    OUTPUTS,
    RECORD_COMMANDS,
    RECORDED_COMMANDS,
    RUN,
    TEXT_COLORS,
    TRACEBACKS,
)

SCREENSHOT_DIR = os.environ.get("MINILAYUP_SCREENSHOTS")
WINDOW = {"width": 1280, "height": 900}
POLL_MS = 100  # By default, Playwright makes the browser draw every frame while it waits.


class Notebook:
    """A notebook in a newly loaded JupyterLab. As a context manager, it closes JupyterLab and the kernel."""

    def __init__(self, context: Any, lab: Lab, name: str) -> None:
        self.name = name
        self.lab = lab
        # A page that has shown JupyterLab before still has its compiled scripts, which halves the time to load it.
        self._idle_url = f"{lab.url}/api"
        self.page = next((page for page in context.pages if page.url == self._idle_url), None) or context.new_page()
        self.page.set_viewport_size(WINDOW)
        self.page.emulate_media(reduced_motion="no-preference")
        self.page.set_default_timeout(TIMEOUT * 1000)

        self.console_errors: list[str] = []
        self.external_requests: list[str] = []
        self._listeners = {"console": self._on_console, "pageerror": self._on_error, "request": self._on_request}
        for event, listener in self._listeners.items():
            self.page.on(event, listener)

        # A separate workspace keeps JupyterLab from reopening other notebooks.
        self.page.goto(f"{lab.url}/lab/workspaces/{quote(Path(name).stem)}/tree/{quote(name)}?token={lab.token}")
        status = self.page.wait_for_function(OPENED, arg=name, polling=POLL_MS).json_value()
        if status != "opened":
            pytest.fail(f"{name}: JupyterLab showed a dialog on opening: {status}")

    def __enter__(self) -> Notebook:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    @cached_property
    def cdp(self) -> Any:
        """A DevTools session. It is opened on first use, because the accessibility tree slows down every update."""
        session = self.page.context.new_cdp_session(self.page)
        session.send("Accessibility.enable")
        return session

    def _on_console(self, message: Any) -> None:
        if message.type == "error":
            self.console_errors.append(f"{message.text} at {message.location.get('url')}")

    def _on_error(self, error: Any) -> None:
        """Record an uncaught exception, unless its stack is entirely inside JupyterLab."""
        frames = [line for line in (error.stack or "").splitlines() if line.lstrip().startswith("at ")]
        if not frames or any("/static/lab/" not in line or "eval" in line for line in frames):
            self.console_errors.append(f"{error}\n{error.stack}")

    def _on_request(self, request: Any) -> None:
        if request.url.startswith(("http:", "https:", "ws:", "wss:")) and not request.url.startswith(self.lab.url):
            self.external_requests.append(request.url)

    def close(self) -> None:
        """Shut down the kernel and leave the page to the next notebook."""
        try:
            self.page.evaluate("() => window.jupyterapp?.shell?.currentWidget?.sessionContext?.shutdown()")
            for event, listener in self._listeners.items():
                self.page.remove_listener(event, listener)
            if "cdp" in vars(self):
                self.cdp.detach()
            self.page.goto(self._idle_url)
        except BaseException:
            self.page.close()
            raise

    def run(self) -> None:
        """Run all cells."""
        self.page.evaluate(RUN)
        self.page.wait_for_function("() => minilayupTest.ran !== null", polling=POLL_MS)
        self.wait_until_idle()

    def save(self) -> None:
        """Save the notebook, which also marks it as trusted."""
        self.page.evaluate("() => jupyterapp.commands.execute('docmanager:save')")

    def wait_until_idle(self) -> None:
        """Wait until the kernel has answered every request and the page has stopped changing."""
        self.page.wait_for_function(IDLE)

    @property
    def figures(self) -> list[Any]:
        """Locators of the widgets."""
        return self.page.locator(".minilayup-figure").all()

    @property
    def browser_figures(self) -> list[Any]:
        """Locators of the browser figures."""
        return self.page.locator(BROWSER_FIGURE).all()

    def set_theme(self, name: str) -> None:
        """Switch to JupyterLab's "Light" or "Dark" theme."""
        self.page.evaluate(
            "theme => jupyterapp.commands.execute('apputils:change-theme', {theme})", f"JupyterLab {name}"
        )
        light = "true" if name == "Light" else "false"
        self.page.wait_for_function(f"() => document.body.dataset.jpThemeLight === '{light}'")

    def resize(self, width: int, height: int) -> None:
        """Resize the viewport, in CSS pixels, and collapse the side panel if it is narrow."""
        self.page.set_viewport_size({"width": width, "height": height})
        if width < 700:
            self.page.evaluate("() => jupyterapp.shell.collapseLeft()")
        self.wait_for_paint()

    def wait_for_paint(self) -> None:
        """Wait until the browser has laid the page out and drawn it."""
        self.page.evaluate("() => new Promise(done => requestAnimationFrame(() => requestAnimationFrame(done)))")

    def find_commands(self, control: Any, key: str) -> list[str]:
        """Press a key in a control, and return the commands that JupyterLab would execute, without executing them."""
        control.focus()
        return self.press(key)

    def press(self, key: str) -> list[str]:
        """Press a key wherever the focus is, and return the commands as `find_commands` does."""
        self.page.evaluate(RECORD_COMMANDS)
        self.page.keyboard.press(key)
        return list(self.page.evaluate(RECORDED_COMMANDS))

    def edit_first_cell(self) -> None:
        """Put the cursor into the first code cell that is not collapsed."""
        self.page.wait_for_function(EDIT_FIRST_CELL, polling=POLL_MS)

    def find_unexecuted_cells(self) -> list[str]:
        """Return a message for each code cell that was not executed."""
        return list(self.page.evaluate(NOT_RUN))

    def find_tracebacks(self) -> list[str]:
        """Return the outputs that show an error."""
        return list(self.page.evaluate(TRACEBACKS))

    def find_kernel_errors(self) -> list[str]:
        """Return the kernel's errors, including those of widget callbacks, which appear in no output."""
        messages = self.page.evaluate("() => minilayupTest.errors")
        return [text for text in messages if "Traceback" in text or "Error" in text or "Exception" in text]

    def find_unnamed_images(self) -> list[str]:
        """Return the images in outputs and Markdown that have no accessible name."""
        self.page.evaluate("() => document.querySelectorAll('details').forEach(details => { details.open = true; })")
        images = self.page.locator(f"{OUTPUTS} :is(img, svg:not(svg svg, [data-icon])) >> visible=true")
        faults = []
        for image in images.all():
            node = self._query_accessibility(image)[0]
            if node["ignored"] or node.get("name", {}).get("value", "").strip() in ("", NO_NAME):
                faults.append(str(image.evaluate("picture => picture.outerHTML.slice(0, 200)")))
        return faults

    def find_unnamed_controls(self) -> list[str]:
        """Return the figures' focusable elements that have no accessible name."""
        faults = []
        roots = self.page.locator(f"{ANY_FIGURE} >> visible=true")
        for root in roots.all():
            nodes = [node for node in self._query_accessibility(root, whole=True) if not node["ignored"]]
            focusable = [
                node
                for node in nodes
                if any(p["name"] == "focusable" and p["value"].get("value") for p in node.get("properties", []))
            ]
            assert focusable, f"{self.name}: A figure has no focusable element in the accessibility tree."
            for node in focusable:
                if not node.get("name", {}).get("value", "").strip():
                    faults.append(f"a {node['role']['value']} without a name")
        return faults

    def find_clipped_elements(self) -> list[str]:
        """Return the parts of figures that overflow the output area or are too narrow to use."""
        return [fault for figure in [*self.figures, *self.browser_figures] for fault in figure.evaluate(CLIPPED)]

    def find_low_contrast(self, theme: str) -> set[tuple[str, str]]:
        """Return the figures' (text, background) color pairs that are hard to read in a theme, as "#rrggbb"."""
        self.set_theme(theme)
        try:
            pairs = [pair for figure in [*self.figures, *self.browser_figures] for pair in figure.evaluate(TEXT_COLORS)]
        finally:
            self.set_theme("Light")
        colors = {(_to_hex(text), _to_hex(background)) for text, background in pairs}
        return {pair for pair in colors if contrast(*pair) < 4.5}

    def _query_accessibility(self, element: Any, whole: bool = False) -> list[dict[str, Any]]:
        """Return an element's node in the accessibility tree, or its entire subtree."""
        cdp = self.cdp
        # Chromium omits off-screen content that JupyterLab allows it to skip.
        element.evaluate("element => element.scrollIntoView({block: 'center'})")
        self.wait_for_paint()
        element.evaluate("element => { window.minilayupElement = element; }")
        object_id = cdp.send("Runtime.evaluate", {"expression": "minilayupElement"})["result"]["objectId"]
        if whole:
            return list(cdp.send("Accessibility.queryAXTree", {"objectId": object_id})["nodes"])
        arguments = {"objectId": object_id, "fetchRelatives": False}
        return list(cdp.send("Accessibility.getPartialAXTree", arguments)["nodes"])

    def save_screenshots(self, suffix: str, whole: bool = True) -> None:
        """Save screenshots of each figure and optionally the notebook, if MINILAYUP_SCREENSHOTS names a directory."""
        if not SCREENSHOT_DIR:
            return

        folder = Path(SCREENSHOT_DIR)
        stem = Path(self.name).stem
        size = self.page.viewport_size
        folder.mkdir(parents=True, exist_ok=True)
        self.resize(size["width"], 4000)
        for k, figure in enumerate([*self.figures, *self.browser_figures], 1):
            figure.scroll_into_view_if_needed()
            self.wait_for_paint()
            figure.screenshot(path=folder / f"{stem}-figure{k}-{suffix}.png")

        scroll = (
            "h => { const e = document.querySelector('.jp-NotebookPanel:not(.lm-mod-hidden) .jp-WindowedPanel-outer');"
        )
        scroll += " e.scrollTop = h; return [e.scrollTop, e.scrollHeight, e.clientHeight]; }"
        k = 0
        offset = 0
        while whole:
            top, height, visible = self.page.evaluate(scroll, offset)
            self.wait_for_paint()
            k += 1
            self.page.screenshot(path=folder / f"{stem}-{suffix}-{k}.png")
            if offset + visible >= height - 1 or top < offset:
                break
            offset += visible
        self.page.evaluate(scroll, 0)
        self.resize(size["width"], size["height"])


def _to_hex(color: str) -> str:
    """Convert "rgb(1, 2, 3)" to "#010203"."""
    parts = color[color.index("(") + 1 :].rstrip(")").split(",")[:3]
    return "#" + "".join(f"{round(float(part)):02x}" for part in parts)
