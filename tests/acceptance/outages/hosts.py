"""Booted hosts whose daemon and worker keep their state on a second disk."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from acceptance.site import hosts
from hostkit.disks import Disk
from systemd.journey import CONFIG

STATE_BYTES: Final = 2**30
STATE_DIRECTORIES: Final = ("muster", "muster-worker")


class Host(hosts.Host):
    """The volumes are on its first disk, so programs can write while `state` stalls or is full."""

    def __init__(self, number: int, *, tree: Path, work: Path) -> None:
        path = work / f"state{number}"
        self.state = Disk(path, STATE_BYTES, image=path.with_suffix(".disk"))
        super().__init__(number, tree=tree, work=work)

    def mount(self) -> None:
        super().mount()
        for name in STATE_DIRECTORIES:
            (self.state.path / name).mkdir(mode=0o700, exist_ok=True)
            self.share(self.state.path / name, f"/var/lib/{name}")

    def cut_power(self) -> None:
        """Both disks lose what was not synced."""
        with self.frozen():
            self.state.shut_down()
            self.disk.shut_down()
            self.isolate()
            self._kill()
        self.disk.remount()
        self.state.remount()
        self.mount()

    def release_disk(self) -> None:
        super().release_disk()
        self.state.release()

    def close(self) -> None:
        self.state.release()
        super().close()
        self.state.close()

    def configure(self, key: str, value: str) -> None:
        """Set a key of [cluster] durably. `value` is TOML."""
        text = re.sub(rf"(?m)^{key} = .*\n", "", self.read(CONFIG))
        self.write(CONFIG, re.sub(r"(?m)^\[cluster\]$", f"[cluster]\n{key} = {value}", text))
        self.run(f"sync {CONFIG}")

    def crash_daemon(self) -> None:
        """systemd starts it again."""
        self.run("systemctl kill --kill-whom=main --signal=KILL musterd")

    def proxies(self) -> set[str]:
        """The Caddy processes of the ingress here. Any host may run HAProxy for its version."""
        pids = self.run("pidof caddy", code=None).split() if self.is_up else []
        return {f"{self.name}:{pid}" for pid in pids}
