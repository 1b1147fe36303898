"""Drives a headless Chromium through WebDriver."""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from muster.node.commands.local_cluster import wait_for
from testkit.daemons import IN_TIME_S

OPTIONS = (
    *("--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-sync"),
    *("--disable-background-networking", "--disable-component-update", "--no-proxy-server"),
    *("--disable-dev-shm-usage", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.*"),
)


class Browser:
    """One window. It accepts the certificates of test clusters."""

    def __init__(self, port: int, profile: Path) -> None:
        self._port = port
        self._path = "/session"
        arguments = [*OPTIONS, f"--user-data-dir={profile}"]
        if os.geteuid() == 0:
            arguments.append("--no-sandbox")  # Chromium's sandbox does not start as root
        wanted = {
            "acceptInsecureCerts": True,
            "goog:chromeOptions": {"binary": shutil.which("chromium"), "args": arguments},
        }
        self._path += "/" + self.send("", capabilities={"alwaysMatch": wanted})["sessionId"]

    def send(self, command: str, **body: object) -> Any:
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=120)
        with contextlib.closing(connection):
            connection.request("POST", self._path + command, json.dumps(body))
            response = connection.getresponse()
            value = json.load(response)["value"]
        assert response.status == 200, value
        return value

    def open(self, url: str, *, width: int = 1200) -> None:
        size = {"width": width, "height": 800, "deviceScaleFactor": 1, "mobile": False}
        self.send("/goog/cdp/execute", cmd="Emulation.setDeviceMetricsOverride", params=size)
        self.send("/url", url=url)

    def click(self, link_text: str) -> None:
        """In one step, because a refresh may replace the link at any time."""
        self.value(f"[...document.links].find(a => a.text == {json.dumps(link_text)}).click()")

    def value(self, expression: str) -> Any:
        return self.send("/execute/sync", script=f"return {expression}", args=[])

    def text(self, selector: str = "body") -> str:
        """The visible text of the first such element, with single spaces."""
        found = self.value(f"document.querySelector({json.dumps(selector)})?.innerText")
        return " ".join((found or "").split())

    def wait_for(self, text: str, selector: str = "body") -> None:
        wait_for(lambda: text in self.text(selector), IN_TIME_S, f"the page lacks {text!r}")


@contextlib.contextmanager
def chromium(directory: Path) -> Iterator[Browser]:
    if not (shutil.which("chromium") and shutil.which("chromedriver")):
        pytest.skip("needs a browser: apt-get install chromium chromium-driver")
    log = directory / "chromedriver.log"
    with (
        log.open("w") as output,
        subprocess.Popen(["chromedriver", "--port=0"], stdout=output, process_group=0) as driver,
    ):
        try:
            pattern = re.compile(r"successfully on port (\d+)\.")
            started = wait_for(lambda: pattern.search(log.read_text()), IN_TIME_S, "no driver")
            yield Browser(int(started[1]), directory / "profile")
        finally:
            os.killpg(driver.pid, signal.SIGKILL)
