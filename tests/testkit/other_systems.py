"""Run Python as if on another system: `python -m testkit.other_systems SYSTEM ARGUMENT...`.

It takes away what that system lacks. `macos` then runs the command `muster` with the arguments,
or the code after `-c`. `windows` runs the code in the first one.
"""

from __future__ import annotations

import ctypes
import importlib
import sys

from muster.base import linux

LINUX_ONLY = {
    "time": "CLOCK_BOOTTIME",
    "socket": "MSG_NOSIGNAL SO_PEERCRED TCP_KEEPIDLE TCP_USER_TIMEOUT AF_NETLINK AF_PACKET",
    "select": "epoll",
    "signal": "sigtimedwait sigwaitinfo pidfd_send_signal",
    "os": "memfd_create O_TMPFILE O_PATH O_NOATIME pidfd_open pipe2 fdatasync sched_getaffinity "
    "posix_fadvise posix_fallocate copy_file_range getxattr setxattr listxattr eventfd",
}

UNIX_ONLY = {
    "time": "CLOCK_MONOTONIC clock_gettime",
    "socket": "AF_UNIX send_fds",
    "select": "poll POLLIN POLLOUT",
    "signal": "pthread_sigmask SIGKILL",
    "os": "uname getuid geteuid fork register_at_fork pwrite posix_spawnp",
}


class _Libc(ctypes.CDLL):
    def __getattr__(self, name: str) -> object:
        if name in ("prctl", "timer_create", "syncfs", "renameat2", "eventfd"):
            raise AttributeError(name)
        return super().__getattr__(name)


def _refuse_proc(event: str, arguments: tuple[object, ...]) -> None:
    if event == "open" and str(arguments[0]).startswith("/proc/"):
        raise SystemExit(f"there is no {arguments[0]}")


def _delete(names: dict[str, str]) -> None:
    for module, text in names.items():
        for name in text.split():
            vars(importlib.import_module(module)).pop(name, None)


def main(system: str, *arguments: str) -> int:
    if arguments[0] in ("backup", "data", "store", "-c"):
        for library in ("psutil", "trio"):  # they have code for macOS, but see that this is Linux
            importlib.import_module(library)
    _delete(LINUX_ONLY)
    ctypes.CDLL = _Libc
    sys.addaudithook(_refuse_proc)
    linux.is_linux = lambda: False  # `sys.platform` would mislead the standard library
    if system == "macos" and arguments[0] == "-c":
        exec(arguments[1], {})
        return 0
    if system == "macos":
        from muster.control.cli.main import main as muster

        return muster(arguments)
    import socket

    socket.socketpair.__defaults__ = (socket.AF_UNIX, socket.SOCK_STREAM, 0)  # Windows has its own
    _delete(UNIX_ONLY)
    sys.modules.update(dict.fromkeys(("pwd", "grp", "fcntl", "termios", "resource")))
    exec(arguments[0], {})
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
