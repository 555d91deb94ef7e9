"""Drives Chromium over its DevTools protocol, for tests, screenshots and benchmarks.

With `--remote-debugging-pipe`, Chromium reads JSON from descriptor 3 and writes to descriptor 4, and a zero byte ends
each message (components/devtools/devtools_pipe/devtools_pipe.h). It therefore opens no port and exits with this
process.
"""

from __future__ import annotations

import base64
import json
import os
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

PATIENCE_SECONDS = 90.0
FLAGS = (
    "--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking",
    "--disable-component-update", "--disable-sync", "--remote-debugging-pipe", "--hide-scrollbars",
    "--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost",
)  # fmt: skip
KEYS = {"Tab": 9, "Enter": 13, "Escape": 27}


def chromium() -> str | None:
    return next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)


@contextmanager
def browser() -> Iterator[Browser]:
    ours, theirs = socket.socketpair()
    with tempfile.TemporaryDirectory(prefix="spore-browser-", ignore_cleanup_errors=True) as profile, ours, theirs:
        flags = [*FLAGS, f"--user-data-dir={profile}", *["--no-sandbox"] * (os.geteuid() == 0)]
        command = ["sh", "-c", 'exec "$@" 3<&0 4<&0 </dev/null', "sh", str(chromium()), *flags, "about:blank"]
        quiet = subprocess.DEVNULL
        with subprocess.Popen(command, stdin=theirs, stdout=quiet, stderr=quiet, start_new_session=True) as process:
            theirs.close()
            ours.settimeout(PATIENCE_SECONDS)
            try:
                yield Browser(ours)
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)


class Browser:
    def __init__(self, sock: socket.socket) -> None:
        self._sock, self._unread, self._count = sock, b"", 0
        self.events: list[dict[str, Any]] = []

    def call(self, method: str, session: str = "", /, **params: Any) -> Any:
        self._count += 1
        message = {"id": self._count, "method": method, "params": params} | ({"sessionId": session} if session else {})
        self._sock.sendall(json.dumps(message).encode() + b"\0")
        while (answer := self._next()).get("id") != self._count:
            self.events.append(answer)
        assert "error" not in answer, answer
        return answer["result"]

    def _next(self) -> dict[str, Any]:
        while b"\0" not in self._unread:
            block = self._sock.recv(1 << 20)
            assert block, "the browser has ended"
            self._unread += block
        message, _, self._unread = self._unread.partition(b"\0")
        return dict(json.loads(message))

    @contextmanager
    def tab(self, url: str, width: int = 1400, height: int = 900, script: str = "") -> Iterator[Tab]:
        """Open a tab. `script` runs before the page's own scripts."""
        target = self.call("Target.createTarget", url="about:blank", newWindow=True)["targetId"]
        tab = Tab(self, self.call("Target.attachToTarget", targetId=target, flatten=True)["sessionId"])
        for domain in ("Page", "Runtime", "Log", "Network"):
            tab.call(f"{domain}.enable")
        tab.resize(width, height)
        tab.call("Page.addScriptToEvaluateOnNewDocument", source=script)
        tab.call("Page.navigate", url=url)
        try:
            yield tab
        finally:
            self.call("Target.closeTarget", targetId=target)


class Tab:
    def __init__(self, browser: Browser, session: str) -> None:
        self._browser, self._session = browser, session

    def call(self, method: str, **params: Any) -> Any:
        return self._browser.call(method, self._session, **params)

    def events(self, method: str) -> list[Any]:
        self.value("0")  # the round trip reads all pending events
        heard = self._browser.events
        return [each["params"] for each in heard if (each.get("sessionId"), each["method"]) == (self._session, method)]

    def value(self, expression: str) -> Any:
        done = self.call("Runtime.evaluate", expression=expression, returnByValue=True, awaitPromise=True)
        assert "exceptionDetails" not in done, done["exceptionDetails"]
        return done["result"].get("value")

    def until(self, expression: str) -> Any:
        deadline = time.monotonic() + PATIENCE_SECONDS
        while not (found := self.value(expression)):
            assert time.monotonic() < deadline, f"never {expression}: {self.faults()}\n{self.text('body')}"
            time.sleep(0.05)
        return found

    def text(self, selector: str) -> str:
        return str(self.value(_text(selector)))

    def says(self, selector: str, words: str) -> None:
        self.until(f"{_text(selector)}.includes({json.dumps(words)})")

    def press(self, within: str, label: str) -> None:
        """Wait for the button whose text starts with `label`, and click it."""
        buttons = f"[...document.querySelectorAll({json.dumps(f'{within} button')})]"
        found = f"{buttons}.find((each) => each.innerText.startsWith({json.dumps(label)}))"
        self.until(f"((button) => button && (button.focus(), button.click(), true))({found})")

    def key(self, key: str) -> None:
        pressed = {"key": key, "windowsVirtualKeyCode": KEYS[key]}
        self.call("Input.dispatchKeyEvent", type="keyDown", text="\r" * (key == "Enter"), **pressed)
        self.call("Input.dispatchKeyEvent", type="keyUp", **pressed)

    def type(self, selector: str, text: str) -> None:
        self.value(f"((field) => (field.focus(), field.select()))(document.querySelector({json.dumps(selector)}))")
        self.call("Input.insertText", text=text)

    def resize(self, width: int, height: int, scale: float = 1) -> None:
        self.call(
            "Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=scale, mobile=False
        )

    def colours(self, scheme: str) -> None:
        self.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])

    def png(self) -> bytes:
        return base64.b64decode(self.call("Page.captureScreenshot")["data"])

    def faults(self) -> list[str]:
        """Return script exceptions and content security policy violations."""
        thrown = [str(each["exceptionDetails"]) for each in self.events("Runtime.exceptionThrown")]
        logged = [each["entry"] for each in self.events("Log.entryAdded")]
        return thrown + [each["text"] for each in logged if each["level"] == "error" and each["source"] != "network"]


def _text(selector: str) -> str:
    return f"(document.querySelector({json.dumps(selector)})?.innerText ?? '').replaceAll('\\u00a0', ' ')"
