"""Drives a headless Chromium through its debugging pipe."""

import base64
import fcntl
import json
import os
import select
import subprocess

TIMEOUT = 60


class Chromium:
    """One tab. `events` collects what the browser reports by itself."""

    def __init__(self, profile):
        (commands, self.input), (self.output, answers) = os.pipe(), os.pipe()

        def connect():
            # The browser expects the descriptors 3 and 4.
            copies = [fcntl.fcntl(end, fcntl.F_DUPFD, 10) for end in (commands, answers)]
            for number, copy in enumerate(copies, 3):
                os.dup2(copy, number)

        options = ["--headless", "--remote-debugging-pipe", f"--user-data-dir={profile}", "--no-first-run", "--hide-scrollbars"]
        options += ["--disable-background-networking", "--disable-component-update", "--no-proxy-server", "--disable-gpu"]
        options += ["--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]
        # The certificate of a test has signed itself.
        options += ["--ignore-certificate-errors"]
        # Chromium does not start as root with its sandbox.
        options += ["--no-sandbox"] if os.getuid() == 0 else []
        quiet = subprocess.DEVNULL
        self.process = subprocess.Popen(["chromium", *options], preexec_fn=connect, close_fds=False, stdout=quiet, stderr=quiet)
        os.close(commands)
        os.close(answers)
        self.unread, self.last_id, self.events, self.session = b"", 0, [], {}
        tab = self.call("Target.createTarget", url="about:blank")
        self.session = self.call("Target.attachToTarget", flatten=True, **tab)
        for domain in ["Page", "Runtime", "Log", "Network"]:
            self.call(f"{domain}.enable")

    def call(self, method, **params):
        self.last_id += 1
        os.write(self.input, json.dumps({"id": self.last_id, "method": method, "params": params, **self.session}).encode() + b"\0")
        while (message := self.read()).get("id") != self.last_id:
            self.events.append(message)
        if "error" in message:
            raise RuntimeError(f"{method}: {message['error']}")
        return message["result"]

    def read(self):
        while b"\0" not in self.unread:
            part = select.select([self.output], [], [], TIMEOUT)[0] and os.read(self.output, 1 << 20)
            if not part:
                raise RuntimeError("Chromium does not answer")
            self.unread += part
        message, self.unread = self.unread.split(b"\0", 1)
        return json.loads(message)

    def evaluate(self, expression):
        """Returns the value of a JavaScript expression, or None if it fails."""
        answer = self.call("Runtime.evaluate", expression=expression, returnByValue=True)
        return None if "exceptionDetails" in answer else answer["result"].get("value")

    def text(self, selector):
        return self.evaluate(f"document.querySelector({json.dumps(selector)}).innerText") or ""

    def press(self, key):
        code, text = {"Enter": (13, "\r"), "Tab": (9, "")}[key]
        self.call("Input.dispatchKeyEvent", type="keyDown", key=key, windowsVirtualKeyCode=code, text=text)
        self.call("Input.dispatchKeyEvent", type="keyUp", key=key, windowsVirtualKeyCode=code)

    def screenshot(self, path, width, scheme):
        self.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])
        screen = {"width": width, "deviceScaleFactor": 1, "mobile": width < 500}
        self.call("Emulation.setDeviceMetricsOverride", height=400, **screen)
        self.call("Emulation.setDeviceMetricsOverride", height=self.evaluate("document.documentElement.scrollHeight"), **screen)
        path.write_bytes(base64.b64decode(self.call("Page.captureScreenshot")["data"]))

    def close(self):
        # The browser ends with its pipe.
        os.close(self.input)
        self.process.wait(TIMEOUT)
