"""The options of a container. The worker passes each to Podman, so none may turn into another one.

Whether a host allows an image, a capability or a security option is that host's decision.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Sequence
from itertools import combinations
from typing import Final

from msgspec.structs import replace

from muster_protocol.programs.ports import published
from muster_protocol.programs.records import Container, Task
from muster_protocol.programs.rules.broken import broken_if, first_broken, repeated
from muster_protocol.programs.rules.paths import CONTROL_CHARACTER, mounts_of, why_no_mounts

IMAGE: Final = r"[A-Za-z0-9][A-Za-z0-9._:/@-]*"

LABEL: Final = r"(?!-)[A-Za-z0-9_-]{1,63}(?<!-)"
DNS_NAME: Final = rf"(?=.{{1,253}}\Z){LABEL}(\.{LABEL})*"
"""With underscores, which Compose allows in the names of services."""
NAME_CHARACTERS_MAX: Final = 63
"""Of a member's name and a hostname. The kernel keeps 64 bytes of the latter."""

SIGNAL: Final = (
    r"SIG(HUP|INT|QUIT|ILL|TRAP|ABRT|BUS|FPE|KILL|USR[12]|SEGV|PIPE|ALRM|TERM|STKFLT|CHLD|CONT|STOP"
    r"|TSTP|TTIN|TTOU|URG|XCPU|XFSZ|VTALRM|PROF|WINCH|IO|PWR|SYS"
    r"|RTMIN(\+([1-9]|1[0-5]))?|RTMAX(-([1-9]|1[0-4]))?)"
    r"|(?!3[23])([1-9]|[1-5][0-9]|6[0-4])"
)
"""The signals of signal(7). The C library keeps 32 and 33 for itself."""

CAPABILITY: Final = (
    r"ALL|AUDIT_(CONTROL|READ|WRITE)|BLOCK_SUSPEND|BPF|CHECKPOINT_RESTORE|CHOWN|DAC_OVERRIDE"
    r"|DAC_READ_SEARCH|FOWNER|FSETID|IPC_(LOCK|OWNER)|KILL|LEASE|LINUX_IMMUTABLE"
    r"|MAC_(ADMIN|OVERRIDE)|MKNOD|NET_(ADMIN|BIND_SERVICE|BROADCAST|RAW)|PERFMON"
    r"|SET(FCAP|GID|PCAP|UID)|SYSLOG|WAKE_ALARM"
    r"|SYS_(ADMIN|BOOT|CHROOT|MODULE|NICE|PACCT|PTRACE|RAWIO|RESOURCE|TIME|TTY_CONFIG)"
)
"""The names of capabilities(7)."""

SECURITY_OPTION: Final = (
    r"no-new-privileges|(apparmor|label|mask|proc-opts|seccomp|unmask)=[A-Za-z0-9_/*][\w/*:.=-]*"
)

TMPFS_OPTION: Final = (
    r"size=[0-9]+[kKmMgG%]?|mode=[0-7]{3,4}|r[ow]|(no)?(exec|suid|dev|tmpcopyup)|r?private|U"
)
TMPFS: Final = rf"/[^:,]+(:({TMPFS_OPTION})(,({TMPFS_OPTION}))*)?"
"""Podman refuses other options of the kernel, such as uid."""

STARTS_EMPTY: Final = "notmpcopyup"
"""Without this option, Podman copies into a tmpfs what is below it. Docker does not."""

BELOW_FILES: Final = f"ro,mode=755,{STARTS_EMPTY}"
"""The options of a tmpfs that leaves a directory only the configuration files in it."""

ULIMIT: Final = (
    r"(core|cpu|data|fsize|locks|memlock|msgqueue|nice|nofile|nproc|rss|rtprio|rttime|sigpending"
    r"|stack)=(?P<soft>-1|[0-9]{1,18})(:(?P<hard>-1|[0-9]{1,18}))?"
)

PERMISSIONS: Final = r"[0-9]{1,9}:[0-9]{1,9}:0?[0-7]{3}"
AMONG_SECRETS: Final = r"/run/secrets/[^/]+"

PUBLISHED_MAX: Final = 256
"""The daemon compares all pairs."""

PIDS_MAX: Final = 2**22
"""The kernel's PID_MAX_LIMIT. A control group takes no higher limit."""


def normalized(container: Container) -> Container:
    """With one spelling for each signal, capability and security option, so that a host's list of
    allowed ones needs only that."""
    signal = container.stop_signal.upper()
    return replace(
        container,
        stop_signal=f"SIG{signal.removeprefix('SIG')}" if signal[:1].isalpha() else signal,
        cap_add=tuple(map(_capability, container.cap_add)),
        cap_drop=tuple(map(_capability, container.cap_drop)),
        security_options=tuple(map(_security_option, container.security_options)),
    )


def _capability(text: str) -> str:
    return text.upper().removeprefix("CAP_")


def _security_option(text: str) -> str:
    """Docker also takes a colon after the name."""
    option = re.sub(r"^([a-z-]+):", r"\1=", text)
    return "no-new-privileges" if option == "no-new-privileges=true" else option


def why_no_container(task: Task) -> str:
    """Why the container of this task cannot run. It is `normalized`."""
    container = task.container
    if container is None:
        return ""
    entrypoint = container.entrypoint
    capabilities = (*container.cap_add, *container.cap_drop)
    both = [name for name in container.cap_add if name in container.cap_drop]
    twice = repeated([*container.secret_env, *task.environment])
    signals = filter(None, [container.stop_signal])
    no_files = sorted(container.permissions.keys() - {file.path for file in task.files})
    return first_broken(
        (
            re.fullmatch(IMAGE, container.image) is None,
            "an image has a name such as registry.example.org/shop:7",
        ),
        broken_if(_why_not_pushed(container)),
        _each(list(container.secret_env), r"[A-Za-z_][A-Za-z0-9_.-]*", "name for a variable"),
        (twice, f"`secret-env` sets {twice}: leave that out of `env`"),
        (CONTROL_CHARACTER.search(container.network), "its network has a control character"),
        (entrypoint == () and not task.command, "without an `entrypoint`, it needs a command"),
        (entrypoint and not entrypoint[0].strip(), "the `entrypoint` begins with an empty word"),
        (any("\0" in word for word in entrypoint or ()), "there is a zero byte in it"),
        broken_if(container.hostname and why_no_name(container.hostname, "hostname")),
        _each(container.aliases, DNS_NAME, "alias: use letters, digits, and . _ -"),
        _each(list(signals), SIGNAL, "signal such as SIGINT"),
        _each(capabilities, CAPABILITY, "capability such as NET_ADMIN"),
        (both, f"{''.join(both[:1])} is in both `cap-add` and `cap-drop`: leave one out"),
        _each(
            container.security_options,
            SECURITY_OPTION,
            "security option such as no-new-privileges or seccomp=unconfined",
        ),
        (container.pids_max > PIDS_MAX, f"`pids-limit` is at most {PIDS_MAX}"),
        broken_if(_why_no_ulimits(container.ulimits)),
        _each(list(container.permissions.values()), PERMISSIONS, "UID:GID:MODE such as 70:70:0400"),
        _each(no_files, AMONG_SECRETS, "file or secret of it, so it has no `permissions`"),
        broken_if(why_no_mounts(container.volumes)),
        _each(container.tmpfs, TMPFS, "tmpfs such as /tmp or /tmp:size=64m"),
        broken_if(_why_no_tmpfs(task, container)),
        broken_if(_why_no_ports(container)),
    )


def _why_not_pushed(container: Container) -> str:
    if (image := container.pushed) is None:
        return ""
    return first_broken(
        (
            "@" in container.image or container.digest or container.resolve,
            "a pushed image has no digest of a registry: name it by a tag",
        ),
        (not (image.id and all(image.layers)), "a pushed image needs the digests of its blobs"),
        _each([image.architecture], r"[a-z0-9]{1,16}", "architecture such as amd64"),
    )


def why_no_name(name: str, what: str) -> str:
    """Why this is no name for a member or a host."""
    if len(name) <= NAME_CHARACTERS_MAX and re.fullmatch(DNS_NAME, name):
        return ""
    return f"{name!r} is no {what}: use up to {NAME_CHARACTERS_MAX} letters, digits, and . _ -"


def _each(values: Sequence[str], pattern: str, what: str) -> tuple[bool, str]:
    """The rule that all values have this form."""
    for value in values:
        if re.fullmatch(pattern, value) is None or CONTROL_CHARACTER.search(value):
            return True, f"{value!r} is no {what}"
    return False, ""


def _why_no_ulimits(ulimits: Sequence[str]) -> str:
    for text in ulimits:
        match = re.fullmatch(ULIMIT, text)
        if match is None:
            return f"{text!r} is no ulimit such as nofile=1024 or nofile=1024:2048"
        soft = int(match["soft"])
        hard = int(match["hard"] or soft)
        if hard != -1 and not 0 <= soft <= hard:  # -1 is unlimited
            return f"the ulimit {text} has a soft limit above its hard one"
    twice = repeated(text.partition("=")[0] for text in ulimits)
    return f"the ulimit {twice} is set twice" if twice else ""


def _why_no_tmpfs(task: Task, container: Container) -> str:
    paths = [posixpath.normpath(each.partition(":")[0]) for each in container.tmpfs]
    others = {*mounts_of(task), *(file.path for file in task.files)}
    if any(not path.strip("/") for path in paths):
        return "a tmpfs cannot replace /: name a directory such as /tmp"
    twice = repeated([*sorted(others), *paths])
    return f"{twice} is a tmpfs, and also another mount: leave one out" if twice else ""


def _why_no_ports(container: Container) -> str:
    for text in container.publish:
        if published(text) is None:
            return f"{text!r} is no port such as 8080:80 or 127.0.0.1:53:53/udp"
    return why_ports_collide([container])


def why_ports_collide(containers: Sequence[Container]) -> str:
    """Why these containers cannot publish their ports on one host. One of them may have the same
    port under two names."""
    ports = [
        port
        for container in containers
        if container.has_own_ports
        for text in dict.fromkeys(container.publish)
        if (port := published(text)) is not None
    ]
    if len(ports) > PUBLISHED_MAX:
        return f"a program publishes at most {PUBLISHED_MAX} ports: write ranges, such as 8000-8099"
    for one, other in combinations(ports, 2):
        if common := one.common_ports(other):
            return f"port {common[0]}/{one.protocol} of the host is published twice: change one"
    return ""
