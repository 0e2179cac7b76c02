"""Drives one tab of headless Chromium over its DevTools pipe, to measure, test and photograph the dashboard.

The browser resolves no name except loopback, and exits when this process closes the pipe.
`proxy.test` is a name for loopback that the browser does not trust, as it does not trust a remote host over plain HTTP.
"""

import base64
import contextlib
import itertools
import json
import os
import select
import shutil
import subprocess
import tempfile
import time
from typing import Any, Final, Self

from fdn.errors import DeadlineExceeded, Error, NotFound
from fdn.hosting.processes.launcher import launch

__all__ = ("Browser", "find_chromium")

_PROGRAMS: Final = ("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome")
_FLAGS: Final = (
    "--headless",
    "--remote-debugging-pipe",
    "--disable-gpu",
    "--disable-quic",
    "--disable-sync",
    "--disable-extensions",
    "--disable-dev-shm-usage",
    "--disable-component-update",
    "--disable-background-networking",
    "--no-first-run",
    "--no-proxy-server",
    "--hide-scrollbars",
    "--font-render-hinting=none",
    "--host-resolver-rules=MAP proxy.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost",
)
_PIPES: Final = 'exec "$@" 3<&0 4>&1 </dev/null >/dev/null 2>&1'  # Chromium reads descriptor 3 and writes 4
_KEY_CODES: Final = {"Tab": 9, "Enter": 13, "Escape": 27, "ArrowLeft": 37, "ArrowRight": 39, "ArrowDown": 40}
_LOADS_MAX: Final = 5  # Chromium aborts a load when any network interface changes
_POLL_S: Final = 0.08


def find_chromium() -> str | None:
    """Return the path of Chromium or Chrome, or None."""
    return next(filter(None, map(shutil.which, _PROGRAMS)), None)


class Browser:
    """A context manager for one browser with one tab. All methods block for at most `timeout_s`.

    Attributes:
        errors: Uncaught exceptions, console errors, failed loads and policy violations.
        requests: The URL of each request that the tab has made.
    """

    def __init__(self, timeout_s: float = 60.0) -> None:
        self.errors: list[str] = []
        self.requests: list[str] = []
        self._timeout_s = timeout_s
        self._ids = itertools.count(1)
        self._buffer = b""
        # The tab's `sessionId`, which `send` adds to commands; empty until the tab is attached.
        self._session: dict[str, str] = {}

    def __enter__(self) -> Self:
        if (program := find_chromium()) is None:
            raise NotFound("Chromium is not installed", hint=f"put one of {', '.join(_PROGRAMS)} on PATH")
        with contextlib.ExitStack() as stack:
            profile = stack.enter_context(tempfile.TemporaryDirectory(prefix="fdn-", ignore_cleanup_errors=True))
            flags = [*_FLAGS, f"--user-data-dir={profile}", *(["--no-sandbox"] if os.geteuid() == 0 else [])]
            command, pipe = ["sh", "-c", _PIPES, "sh", program, *flags, "about:blank"], subprocess.PIPE
            self._process = stack.enter_context(launch(command, stdin=pipe, stdout=pipe))
            tab = self.send("Target.createTarget", url="about:blank")
            self._session = self.send("Target.attachToTarget", flatten=True, **tab)
            for domain in ("Page", "Runtime", "Log", "Network"):
                self.send(f"{domain}.enable")
            self.send("Emulation.setFocusEmulationEnabled", enabled=True)
            self.emulate()
            # The start has succeeded, so `__exit__` takes over the clean-up.
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *exception: object) -> None:
        self._stack.close()

    def send(self, method: str, **params: Any) -> Any:
        """Send one DevTools command, and return its result."""
        assert self._process.stdin is not None
        number, ends_at = next(self._ids), time.monotonic() + self._timeout_s
        session = {} if method.startswith(("Browser.", "SystemInfo.")) else self._session
        command = json.dumps({"id": number, "method": method, "params": params, **session})
        # On the DevTools pipe, a zero byte ends each message.
        self._process.stdin.write(command.encode() + b"\0")
        self._process.stdin.flush()
        while (message := self._receive(method, ends_at)).get("id") != number:
            self._record_event(message.get("method"), message.get("params"))
        if "error" in message:
            raise Error(f"{method}: {message['error']['message']}")
        return message["result"]

    def emulate(self, width: int = 1360, height: int = 860, scheme: str = "light", scale: float = 1) -> None:
        """Set the viewport in CSS pixels, and the preferred colour scheme."""
        size = {"width": width, "height": height, "deviceScaleFactor": scale, "mobile": False}
        self.send("Emulation.setDeviceMetricsOverride", **size)
        self.send("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])

    def open(self, url: str) -> None:
        """Load `url` as a new document, even if only its fragment differs."""
        known = len(self.errors)
        for _ in range(_LOADS_MAX):
            # Forget the errors of an aborted attempt.
            del self.errors[known:]
            # `_load` returns an error text, or "" on success. The blank page in between forces a new document.
            failure = self._load("about:blank") or self._load(url)
            if "ERR_NETWORK_CHANGED" not in f"{failure} {self.errors[known:]}":
                break
        if failure:
            raise Error(f"cannot open {url}: {failure}")

    def evaluate(self, expression: str) -> Any:
        """Return the value of a JavaScript expression, or of the promise that it makes."""
        result = self.send("Runtime.evaluate", expression=expression, returnByValue=True, awaitPromise=True)
        if "exceptionDetails" in result:
            raise Error(result["result"].get("description", "the script failed"))
        return result["result"].get("value")

    def wait(self, expression: str) -> Any:
        """Return the value of a JavaScript expression once it is true in Python's sense. Exceptions count as false."""
        ends_at, value = time.monotonic() + self._timeout_s, None
        while time.monotonic() < ends_at:
            try:
                if value := self.evaluate(expression):
                    return value
            except Error as error:
                value = error
            time.sleep(_POLL_S)
        text = self.evaluate("document.body.innerText.slice(0, 2000)")
        raise DeadlineExceeded(f"{expression} stays {value!r}; errors: {self.errors}; the page reads {text!r}")

    def drag(self, selector: str, start: float, end: float) -> None:
        """Drag the mouse across an element, between two shares of its width."""
        found = f"document.querySelector({json.dumps(selector)})"
        box = self.wait(f"{found}.scrollIntoView({{block: 'nearest'}}), {found}.getBoundingClientRect().toJSON()")
        for kind, share in (("mousePressed", start), ("mouseMoved", end), ("mouseReleased", end)):
            x, y = box["x"] + share * box["width"], box["y"] + box["height"] / 2
            self.send("Input.dispatchMouseEvent", type=kind, x=x, y=y, button="left", clickCount=1)
        self.send("Input.dispatchMouseEvent", type="mouseMoved", x=0, y=0)

    def press(self, *keys: str, shift: bool = False) -> None:
        """Press keys in turn. Each is one character, or a key name such as "Enter"."""
        for key, kind in itertools.product(keys, ("keyDown", "keyUp")):
            text = key if len(key) == 1 else "\r" if key == "Enter" else ""
            fields = {"key": key, "text": text, "windowsVirtualKeyCode": _KEY_CODES.get(key, 0)}
            # 8 is the modifier bit of Shift.
            self.send("Input.dispatchKeyEvent", type=kind, modifiers=8 * shift, **fields)

    def screenshot(self) -> bytes:
        """Return the viewport as a PNG image."""
        return base64.b64decode(self.send("Page.captureScreenshot")["data"])

    def _load(self, url: str) -> str:
        # Mark the old document, so that the wait below can tell it from the new one.
        self.evaluate("window.outdated = true")
        failure: str = self.send("Page.navigate", url=url).get("errorText", "")
        self.wait("!window.outdated && document.readyState === 'complete'")
        return failure

    def _receive(self, method: str, ends_at: float) -> Any:
        assert self._process.stdout is not None
        while b"\0" not in self._buffer:
            if not select.select([self._process.stdout], [], [], max(0.0, ends_at - time.monotonic()))[0]:
                raise DeadlineExceeded(f"Chromium did not answer {method} within {self._timeout_s:g} s")
            if not (data := os.read(self._process.stdout.fileno(), 1 << 20)):
                raise Error(f"Chromium exited during {method}", hint=f"try `{find_chromium()} --headless`")
            self._buffer += data
        message, _, self._buffer = self._buffer.partition(b"\0")
        return json.loads(message)

    def _record_event(self, event: str | None, params: Any) -> None:
        """Record a DevTools event in `requests` or `errors`, if it belongs there."""
        match event, params:
            case "Network.requestWillBeSent", {"request": {"url": url}}:
                self.requests.append(url)
            case "Runtime.exceptionThrown", {"exceptionDetails": details}:
                self.errors.append(details.get("exception", {}).get("description", details["text"]))
            case "Runtime.consoleAPICalled", {"type": "error", "args": values}:
                self.errors.append(" ".join(str(each.get("description", each.get("value"))) for each in values))
            case "Log.entryAdded", {"entry": {"level": "error", "text": text} as entry}:
                self.errors.append(f"{text} {entry.get('url', '')}")
