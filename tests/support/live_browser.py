"""A page in a headless Chromium that gets real clicks and keys, through the DevTools protocol on two pipes."""

import base64
import itertools
import json
import os
import signal
import subprocess
from contextlib import contextmanager

from browser import CHROMIUM
from waiting import wait_until


class Page:
    def __init__(self, requests, replies):
        self._requests, self._replies = requests, replies
        self._numbers, self._unread, self._session = itertools.count(1), b"", {}
        self.errors = []  # the page's uncaught exceptions
        target = self.call("Target.createTarget", url="about:blank")
        self._session = self.call("Target.attachToTarget", flatten=True, **target)
        self.call("Runtime.enable")
        self.call("Emulation.setFocusEmulationEnabled", enabled=True)

    def call(self, method, **parameters):
        number = next(self._numbers)
        request = {"id": number, "method": method, "params": parameters, **self._session}
        self._requests.write(json.dumps(request).encode() + b"\0")
        while (message := self._next_message()).get("id") != number:
            if message.get("method") == "Runtime.exceptionThrown":
                self.errors.append(message["params"]["exceptionDetails"])
        assert "error" not in message, message
        return message["result"]

    def _next_message(self):
        while b"\0" not in self._unread:
            piece = self._replies.read(1 << 20)
            assert piece, "Chromium has ended"
            self._unread += piece
        message, _, self._unread = self._unread.partition(b"\0")
        return json.loads(message)

    def value(self, expression):
        """Evaluate JavaScript, in which `$` and `$$` are the document's querySelector and querySelectorAll."""
        reply = self.call("Runtime.evaluate", expression=expression, returnByValue=True, includeCommandLineAPI=True)
        assert "exceptionDetails" not in reply, reply
        return reply["result"].get("value")

    def texts(self, selector):
        return self.value(f"$$({json.dumps(selector)}).map((node) => node.textContent)")

    def open(self, address, width=1300):
        """Load a report anew, and wait until all of its charts are drawn."""
        self.call("Emulation.setDeviceMetricsOverride", width=width, height=900, deviceScaleFactor=1, mobile=False)
        self.call("Page.navigate", url="about:blank")
        self.call("Page.navigate", url=address)
        is_drawn = "$$('#links a').length && $$('figure').length === $$('.js-plotly-plot').length"
        wait_until(lambda: self.value(is_drawn) or self.errors)
        assert not self.errors

    def box(self, node):
        """Scroll to the node that an expression gives, and return its rectangle."""
        return self.value(f"{node}.scrollIntoView({{block: 'center'}}), {node}.getBoundingClientRect().toJSON()")

    def click(self, node):
        box = self.box(node)
        place = {"x": box["x"] + box["width"] / 2, "y": box["y"] + box["height"] / 2}
        self.call("Input.dispatchMouseEvent", type="mouseMoved", **place)
        if "point" in node:  # Plotly finds the points under the mouse a moment later
            wait_until(lambda: self.value(f"{node}.closest('.plot').querySelector('.hoverlayer').children.length"))
        for event in ("mousePressed", "mouseReleased"):
            self.call("Input.dispatchMouseEvent", type=event, button="left", clickCount=1, **place)

    def press(self, key):
        code, text = {"Enter": (13, "\r"), "Tab": (9, "")}[key]
        for event in ("keyDown", "keyUp"):
            self.call("Input.dispatchKeyEvent", type=event, key=key, windowsVirtualKeyCode=code, text=text)

    def search(self, text):
        self.value("$('[name=text]').focus(), $('[name=text]').select()")
        self.call("Input.insertText", text=text)

    def screenshot(self, path):
        path.write_bytes(base64.b64decode(self.call("Page.captureScreenshot")["data"]))


@contextmanager
def live_page(profile):
    (their_requests, requests), (replies, their_replies) = os.pipe(), os.pipe()
    # Chromium reads descriptor 3 and writes 4.
    command = ["sh", "-c", 'exec "$@" 3<&0 4>&1 >/dev/null', "sh", *CHROMIUM, "--remote-debugging-pipe"]
    streams = {"stdin": their_requests, "stdout": their_replies, "stderr": subprocess.DEVNULL}
    with subprocess.Popen([*command, f"--user-data-dir={profile}"], start_new_session=True, **streams) as process:
        os.close(their_requests)
        os.close(their_replies)
        try:
            with open(requests, "wb", buffering=0) as written, open(replies, "rb", buffering=0) as read:
                yield Page(written, read)
        finally:
            os.killpg(process.pid, signal.SIGKILL)
