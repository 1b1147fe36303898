"""Random Compose projects, with the forms of text that are easy to misread."""

from __future__ import annotations

import json
import random
from pathlib import Path
from typing import Any

NAMES = ("A", "B", "C", "lower", "UNSET", "FROM_SHELL", "EMPTY_IN_SHELL", "COMPOSE_PROJECT_NAME")
PIECES = (
    "x",
    "two words",
    " ",
    "#",
    " # c",
    "=",
    ":",
    "é",
    "$$",
    "$$A",
    "$ ",
    "$1",
    "-",
    "}",
    "{a}",
)
ESCAPES = (r"\n", r"\t", r"\\", r"\$A", r"\q", r"\"", r"\'", r"\0101")
SCALARS = (
    *("0755", "089", "1.10", "1.0", "1e3", "1e21", "0x1F", "0o17", "1_000", "+5", "-7", ".5", "0"),
    *("0.00001", "1234567.5", "123456789012345678901234", "22:22", "1.2.3", "2020-01-31", "007"),
    *("no", "On", "True", "FALSE", "~", "null", "", "'010'", "!!str 1.50", "2020-13-45", "0.0"),
)
WORDS = ("run", "--a=b", "'c d'", '"e f"', r"g\ h", r'"i\"j"', "''", r"'k\n'", r"l\t", "$$M", "#n")

OPTIONS: dict[str, tuple[Any, ...]] = {
    "restart": ("always", "unless-stopped", "on-failure:3", "on-failure", "no"),
    "user": ("999", "app:app"),
    "working_dir": ("/app",),
    "init": (True, False, "true"),
    "read_only": (True, False),
    "stop_signal": ("SIGINT",),
    "stop_grace_period": ("1m30s", "500ms", "1h", "1.5s"),
    "shm_size": ("256mb", "1g", 67108864, "1.5G"),
    "cap_add": (["NET_ADMIN"], ["SYS_NICE", "NET_RAW"]),
    "cap_drop": (["ALL"],),
    "security_opt": (["no-new-privileges:true"], ["seccomp:unconfined"]),
    "tmpfs": ("/run", ["/tmp:size=64m", "/run"]),
    "ulimits": ({"nofile": {"soft": 1024, "hard": 2048}}, {"nproc": 512, "memlock": -1}),
    "deploy": (
        {"resources": {"limits": {"memory": "300M", "cpus": "0.5", "pids": 99}}},
        {"resources": {"limits": {"memory": "1000001"}, "reservations": {"memory": "9M"}}},
        {"restart_policy": {"condition": "none"}},
        {"restart_policy": {"condition": "on-failure", "max_attempts": 3}},
        {"restart_policy": {"condition": "any"}},
    ),
    "labels": ({"a": "b"}, ["a=b"]),
    "logging": ({"driver": "none"},),
    "entrypoint": (["/bin/sh", "-c"], "/init --debug"),
    "healthcheck": (
        {"test": "test -f $$HOME/up || exit 1", "interval": "1m3s", "start_period": "2m"},
        {"test": ["CMD", "ready"], "retries": 9, "timeout": "1500ms", "start_period": "5s"},
        {"test": ["CMD-SHELL", "ready -q"]},
        {"interval": "5s"},
        {"disable": True},
    ),
    "secrets": (
        ["key"],
        [{"source": "key", "target": "other"}],
        [{"source": "key", "target": "/etc/key"}],
    ),
    "configs": (["conf"], [{"source": "conf", "target": "/etc/other.conf"}]),
    "networks": (["front"], ["front", "back"], {"back": None}),
}
VOLUMES = (
    *("data:/data", "data:/data/:ro", "project:/named:nocopy", "./data:/bound", "./data/in:/in:ro"),
    *("./conf/app.conf:/etc/app.conf", "./conf:/conf.d:ro,z", "/etc/localtime:/etc/localtime:ro"),
    *("/anonymous", "~/state:/state", "../beside:/beside:Z"),
    {"type": "volume", "source": "data", "target": "/long", "read_only": True},
    {"type": "bind", "source": "conf/app.conf", "target": "/long.conf"},
    {"type": "tmpfs", "target": "/fast", "tmpfs": {"size": "1m", "mode": 0o1777}},
)


def write_project(parent: Path, seed: int) -> Path:
    """Returns its directory."""
    rng = random.Random(seed)
    count = rng.randint(1, 4)
    files = {".env": env_file(rng), "a.env": env_file(rng), "b.env": env_file(rng)}
    files |= {"key.txt": "secret", "conf/app.conf": "a = 1\n"}
    text = rng.choice(("", "name: shop\n", "name: ${UNSET:-other}\nversion: '3'\n"))
    text += f"x-one: &one\n{variables(rng, '  ')}x-two: &two\n{variables(rng, '  ')}"
    text += "x-base: &base {image: base, user: nobody, labels: [from=base]}\nservices:\n"
    numbers = rng.sample(range(count), count)
    text += "".join(service(rng, number, is_first=True) for number in numbers)
    text += "volumes: {data: , project: {name: fixed}}\nnetworks: {front: , back: }\n"
    text += "secrets: {key: {file: key.txt}}\nconfigs: {conf: {file: ./conf/app.conf}}\n"
    if rng.random() < 0.3:
        text += "include: [part/compose.yaml]\n"
        files |= {"part/.env": env_file(rng), "part/a.env": env_file(rng), "part/p.conf": "p"}
        files["part/compose.yaml"] = (
            "services:\n  part:\n    image: part\n    env_file: a.env\n"
            f"    volumes: [./p.conf:/p.conf, ./state:/state]\n    environment:\n{variables(rng)}"
        )
    if rng.random() < 0.4:
        files["compose.override.yaml"] = f"services:\n{service(rng, 0, is_first=False)}"
    directory = parent / f"Seed.{seed}"
    for name, content in (files | {"compose.yaml": text}).items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content.encode())
    return directory


def template(rng: random.Random, more: tuple[str, ...] = (), depth: int = 0) -> str:
    parts = []
    for _ in range(rng.randint(0, 3)):
        name = rng.choice(NAMES)
        forms = [rng.choice(PIECES + more), f"${name}", f"${{{name}}}", "${FROM_SHELL:?missing}"]
        if depth < 2:
            operator = rng.choice(("-", ":-", "+", ":+"))
            forms += [f"${{{name}{operator}{template(rng, (), depth + 1)}}}"] * 2
        parts.append(rng.choice(forms))
    text = "".join(parts)
    return text.replace("#", "") if depth else text


def env_file(rng: random.Random) -> str:
    lines = []
    for _ in range(rng.randint(0, 6)):
        start = rng.choice(("", "", "export ", "  ")) + rng.choice(
            ("A", "B", "C", "lower", "FROM_SHELL")
        )
        assigned = start + rng.choice(("=", "=", " = ", ": "))
        quoted = template(rng, (*ESCAPES, "\n")) + rng.choice(("", *ESCAPES))
        comment = rng.choice(("", " # it's a comment"))
        forms = [f'{assigned}"{quoted}"{comment}', f"{assigned}'{quoted}'{comment}"]
        forms += [assigned + template(rng, ESCAPES)] * 2
        lines.append(rng.choice((*forms, start, "# comment", "")))
    end = rng.choice(("\n", "\n", "\r\n"))
    return rng.choice(("", "", "\ufeff")) + "".join(line + end for line in lines)


def variables(rng: random.Random, indent: str = "      ") -> str:
    names = rng.sample(("A", "B", "V1", "V2", "v.3", "FROM_SHELL"), rng.randint(1, 4))
    values = [rng.choice((json.dumps(template(rng)), rng.choice(SCALARS))) for _ in names]
    return "".join(f"{indent}{name}: {value}\n" for name, value in zip(names, values, strict=True))


def service(rng: random.Random, number: int, *, is_first: bool) -> str:
    """It depends only on those with lower numbers. `is_first`: it is not in an override file."""
    keys = {key: rng.choice(each) for key, each in OPTIONS.items() if rng.random() < 0.25}
    port = 1000 * (number + 1) + (0 if is_first else 500)
    ports = [f"{port}:80", f"127.0.0.1:{port + 1}:53/udp", f"{port + 2}-{port + 4}:82-84"]
    ports += [f"[::1]:{port + 5}:22/tcp", {"target": 9, "published": str(port + 6)}]
    words = ["serve", *rng.sample(WORDS, 3)]
    conditions = (
        "service_started",
        "service_healthy" if number % 2 else "service_completed_successfully",
    )
    more = {
        "ports": rng.sample(ports, 2),
        "volumes": list(
            {str(each).split(":")[0]: each for each in rng.sample(VOLUMES, 4)}.values()
        ),
        "command": rng.choice((" ".join(words), words)),
        "env_file": rng.choice(
            ("a.env", ["b.env", "a.env", "b.env"], [{"path": "no", "required": False}])
        ),
        "container_name": f"box{port}",
        "hostname": f"host{port}.example.org",
    }
    keys |= {key: value for key, value in more.items() if rng.random() < 0.6}
    if number and rng.random() < 0.8:
        other = (number - 1) if rng.random() < 0.5 else None
        wait = {f"s{other}": {"condition": rng.choice(conditions)}}
        keys |= {"links": [f"s0:old{number}"]} if other is None else {"depends_on": wait}
    if number and "networks" not in keys and rng.random() < 0.2:
        keys["network_mode"] = rng.choice(("host", "none", "bridge"))
    text = f"  s{number}:\n"
    if is_first:
        images = (
            "redis",
            "a/b:1",
            "docker.io/redis",
            "localhost/c",
            "r.example:5000/d",
            "${UNSET-e}",
        )
        text += rng.choice(("    <<: *base\n", f"    image: {rng.choice(images)}\n"))
    for key, value in keys.items():
        tag = "" if is_first else rng.choice(("", "", "!override ", "!reset "))
        text += f"    {key}: {tag}{json.dumps(value)}\n"
    merge = rng.choice(("", "      <<: *one\n", "      <<: [*two, *one]\n")) if is_first else ""
    as_list = json.dumps([f"V1={template(rng)}", "B", "UNSET", "V2="])
    forms = (f"\n{merge}{variables(rng)}", f"\n{variables(rng)}{merge}", f" {as_list}\n")
    return f"{text}    environment:{rng.choice(forms)}"
