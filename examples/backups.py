"""Alerts you when a host has not reported its backup for 26 hours.

    muster run backups.py --env ALERTS=https://ntfy.example.org/ops
    muster call backups report host=web1      # the last line of the backup script

It posts one alert for each missing backup. Without ALERTS, `muster logs backups` shows them.
"""

import asyncio
import os
import urllib.request
from typing import Final

import msgspec

import muster

MISSING_S: Final = 26 * 3600.0


class State(msgspec.Struct):
    reports: dict[str, float] = {}
    """Host -> the Unix time of its last report."""
    missing: list[str] = []


async def post(url: str, text: str) -> None:
    await asyncio.to_thread(urllib.request.urlopen, url, text.encode(), 10.0)


class Backups(muster.Agent):
    state: State

    @muster.action
    def report(self, host: str) -> None:
        self.state.reports[host] = self.current.wall

    @muster.action
    def remove(self, host: str) -> None:
        """Stop expecting reports from a retired host."""
        self.state.reports.pop(host, None)

    @muster.action
    def check(self) -> None:
        before = self.state.missing
        limit = self.current.wall - MISSING_S
        self.state.missing = [host for host, at in self.state.reports.items() if at < limit]
        for host in self.state.missing:
            if host not in before:
                self.plan(0.0, Backups.alert, f"the backup of {host} is missing")

    @muster.action(retries=200, backoff=muster.Backoff(first_s=1.0, max_s=3600.0))  # for 8 days
    async def alert(self, text: str) -> None:
        if url := os.environ.get("ALERTS", ""):
            await post(url, text)
        else:
            print(text)

    schedules = (muster.Every(600.0, check),)
