"""Reads the `build` of a service, and runs it with this machine's Podman or Docker."""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import subprocess
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from muster.compose import values
from muster.compose.build_lock import only_build
from muster.compose.mounts import Paths
from muster.compose.podman_cache import LastBuild, escapes_cache
from muster.compose.short_names import searching_docker_hub
from muster.scheduler.commands.images.engines import Engine
from muster_protocol.errors import LocalError, UsageError

REMOTE: Final = re.compile(r"[a-z][a-z0-9+.-]*://|git@|service:")
REMOTE_ADD: Final = re.compile(
    r"^\s*ADD\s(.*\\\s*\n)*.*(://|git@|\$)", re.MULTILINE | re.IGNORECASE
)
STEP: Final = re.compile(r"(\[\d+/\d+\] )?STEP ")
STAGE: Final = re.compile(r"^\s*FROM\s.*\sAS\s+(\S+)", re.MULTILINE | re.IGNORECASE)

ALL_STAGES: Final = "--skip-unused-stages=false"
"""Podman 4.3 skips a stage that a FROM names only through an ARG, and then tries to pull it."""

BASE: Final = "x-directory"
"""In a normalized `build`: the directory of its compose file."""

DEFAULT_FILES: Final = ("Dockerfile", "dockerfile", "Containerfile")
"""Docker also finds the second, and podman-compose the third."""

REPEATED: Final = {
    "target": "--target",
    "network": "--network",
    "shm_size": "--shm-size",
    "cache_from": "--cache-from",
    "cache_to": "--cache-to",
}
PAIRS: Final = {
    "args": "--build-arg",
    "labels": "--label",
    "ssh": "--ssh",
    "additional_contexts": "--build-context",
}
FLAGS: Final = {"no_cache": "--no-cache", "pull": "--pull"}
OTHERS: Final = ("context", "dockerfile", "dockerfile_inline", "platforms", "secrets")
IGNORED: Final = ("tags", "provenance", "sbom")
"""These are about an image in a registry."""


class Build(msgspec.Struct, frozen=True):
    """Services with equal builds share one. `options` work with both engines. `inline`: the text of
    the Dockerfile. `variables`: those that hold its secrets."""

    context: str
    options: tuple[str, ...] = ()
    inline: str = ""
    variables: tuple[tuple[str, str], ...] = ()

    def values_of(self, option: str) -> list[str]:
        return [x.partition("=")[2] for x in self.options if x.startswith(f"{option}=")]


def normalized(value: Any, paths: Paths) -> dict[str, Any]:
    """The form in which the builds of several files can be merged. Errors: UsageError."""

    def located(context: Any) -> str:
        return str(context) if REMOTE.match(values.text(context)) else paths.absolute(context)

    build = dict(values.mapping({"context": value} if isinstance(value, str) else value))
    for key in PAIRS:
        if not isinstance(build.get(key, {}), dict):
            pairs = (each.partition("=") for each in values.texts(build[key]))
            build[key] = {name: text if has_value else None for name, has_value, text in pairs}
    if build.get("context") is not None:
        build["context"] = located(build["context"])
    if contexts := build.get("additional_contexts"):
        build["additional_contexts"] = {name: located(contexts[name]) for name in contexts}
    return build and build | {BASE: paths.directory}


def build_of(
    service: Mapping[str, Any], variables: Mapping[str, str], secrets: Mapping[str, Any]
) -> Build:
    """`secrets`: the top-level ones. Errors: UsageError."""
    given = values.fields(service["build"], (*REPEATED, *PAIRS, *FLAGS, *OTHERS, *IGNORED))
    context = given.get("context", service["build"][BASE])
    platforms = values.texts(service.get("platform") or given.get("platforms"))
    if len(platforms) > 1:
        raise UsageError("a pushed image has one platform: choose it with the service's `platform`")
    if any(each.startswith("service:") for each in given.get("additional_contexts", {}).values()):
        raise UsageError("another service cannot be a context: use a stage of the same Dockerfile")
    inline = values.text(given.get("dockerfile_inline", ""))
    file = values.text(given.get("dockerfile", ""))
    if inline and file:
        raise UsageError("it has both `dockerfile` and `dockerfile_inline`: keep one")
    if not REMOTE.match(context):  # Podman would prefer a Containerfile
        file = os.path.join(context, file or _default_file(context))
    options = [f"--file={'-' if inline else file}"] if inline or file else []
    options += [*(f"--platform={each}" for each in platforms), *_options(given, variables)]
    passed: dict[str, str] = {}
    options += [
        _secret(x, secrets, variables, passed) for x in values.sequence(given.get("secrets"))
    ]
    if any("\0" in word for word in (context, *options, *passed.values())):
        raise UsageError("there is a zero byte in it")
    return Build(context, tuple(options), inline, tuple(passed.items()))


def _default_file(context: str) -> str:
    found = (each for each in DEFAULT_FILES if os.path.isfile(os.path.join(context, each)))
    return next(found, DEFAULT_FILES[0])


def _options(given: Mapping[str, Any], variables: Mapping[str, str]) -> Iterator[str]:
    for key, option in REPEATED.items():
        yield from (f"{option}={each}" for each in values.texts(given.get(key)))
    yield from (option for key, option in FLAGS.items() if values.flag(given.get(key, "no")))
    for key, option in PAIRS.items():
        for name, value in given.get(key, {}).items():
            if value is not None:
                yield f"{option}={name}={values.typed(value)}"
            elif key != "args":
                yield f"{option}={name}"
            elif name in variables:
                yield f"{option}={name}={variables[name]}"


def _secret(
    entry: Any, secrets: Mapping[str, Any], variables: Mapping[str, str], passed: dict[str, str]
) -> str:
    """The option for one secret. If a variable holds it, that is added to `passed`."""
    long = {"source": entry} if isinstance(entry, str) else entry
    given = values.fields(long, ("source", "target"))
    name = values.text(given.get("source"))
    option = f"--secret=id={values.text(given.get('target', name))}"
    source = secrets.get(name, {})
    if "file" in source:
        return f"{option},src={source['file']}"
    if (variable := values.text(source.get("environment", ""))) not in variables:
        raise UsageError(f"the secret {name} needs a top-level `file`, or a set `environment`")
    passed[variable] = variables[variable]
    return f"{option},env={variable}"


def for_platform(build: Build, architecture: str, engine: Engine) -> Build:
    """With this architecture, unless the service names its platform. Errors: LocalError."""
    if not architecture or build.values_of("--platform"):
        return build
    if engine.name == "podman" and engine.run("info", "--format={{.Host.Arch}}") == architecture:
        return build  # the option may let it pull a newer base image
    return replace(build, options=(f"--platform=linux/{architecture}", *build.options))


def run_build(build: Build, image: str, engine: Engine, show: Callable[[str], object]) -> str:
    """Returns the id of the image. `show` gets the engine's lines. Errors: LocalError.

    It does not get the tag `image`: on a host of the cluster, another program may run by that. Its
    own tag keeps it in the engine's cache, so that the next build gives the same id.
    """
    if not (REMOTE.match(build.context) or os.path.isdir(build.context)):
        raise UsageError(f"cannot build {image}: there is no directory {build.context}")
    with only_build(image, engine.environ, show):
        return _build(build, image, engine, show)


def _build(build: Build, image: str, engine: Engine, show: Callable[[str], object]) -> str:
    key = hashlib.sha256(os.fsencode(f"{image} {build.context}")).hexdigest()[:12]
    tag = f"localhost/muster-build:{re.sub(r'[^A-Za-z0-9]', '-', image)[:100]}-{key}"

    def run(*options: str) -> list[str]:
        return _run(build, image, engine, [f"--tag={tag}", *options], show)

    if not engine.is_podman():
        # With another builder than the default, the tag would otherwise stay on an earlier build.
        can_load = "--load" in engine.run("build", "--help").split()
        run(*build.options, *(["--load"] if can_load else []))
        return engine.image_id(tag)
    # Podman's own format drops HEALTHCHECK and SHELL, and its caches differ.
    options = [each for each in build.options if not each.startswith("--cache-")]
    options += ["--format=docker", "--layers"]
    dockerfile = _dockerfile(build)
    if not escapes_cache(dockerfile):
        # Only its steps show what a remote Dockerfile or the ONBUILD of a base image does.
        steps = [line.partition(": ")[2] for line in run(*options) if STEP.match(line)]
        if "--no-cache" in options or not escapes_cache("\n".join(steps)):
            return engine.image_id(tag)
    paths = _local_inputs(build, dockerfile)
    last = LastBuild(engine, key, [dockerfile, *options], paths) if paths else None
    if last is not None and (image_id := last.find()):
        show(f"{image}: nothing has changed since its last build")
        return image_id
    show(f"{image}: no cache is used, because Podman's would miss some edits of this build")
    run(*options, "--no-cache")
    image_id = engine.image_id(tag)
    if last is not None:
        last.replace(image_id)
    return image_id


def _dockerfile(build: Build) -> str:
    """Its text; "" if it is remote. If it cannot be read, the engine says why."""
    if not (build.inline or REMOTE.match(build.context)):
        with contextlib.suppress(OSError):
            return Path(*build.values_of("--file")).read_text(encoding="utf-8", errors="replace")
    return build.inline


def _local_inputs(build: Build, dockerfile: str) -> list[str]:
    """The paths that a build reads; none if it has to run even while these stay the same."""
    contexts = [build.context, *(x.partition("=")[2] for x in build.values_of("--build-context"))]
    is_remote = any(map(REMOTE.match, contexts)) or REMOTE_ADD.search(dockerfile)
    if is_remote or not set(FLAGS.values()).isdisjoint(build.options):
        return []
    [file] = build.values_of("--file")
    return [*contexts, f"{file}.dockerignore", f"{file}.containerignore"]


def _run(
    build: Build, image: str, engine: Engine, options: list[str], show: Callable[[str], object]
) -> list[str]:
    """Returns the engine's lines. Errors: LocalError."""
    lines = [""]
    with (
        searching_docker_hub(engine) as environ,
        subprocess.Popen(  # noqa: S603 (no shell)
            [engine.name, "build", *options, build.context],
            env={**environ, **dict(build.variables)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
        ) as process,
    ):
        assert process.stdin is not None
        assert process.stdout is not None
        with contextlib.suppress(BrokenPipeError), process.stdin:  # its output says why it ended
            process.stdin.write(build.inline)
        for line in filter(None, map(str.rstrip, process.stdout)):
            show(line)
            lines.append(line)
    if process.returncode and ALL_STAGES not in options and _lacks_stage(build, lines):
        show(f"{image}: all its stages are built, because Podman has skipped one that it needs")
        return _run(build, image, engine, [*options, ALL_STAGES], show)
    if process.returncode:
        raise LocalError(
            f"cannot build {image}, so nothing changed: {lines[-1].removeprefix('Error: ')}"
        )
    return lines


def _lacks_stage(build: Build, lines: list[str]) -> bool:
    """Whether Podman's last step was the FROM of one of the build's own stages."""
    steps = [line.partition(": ")[2].split() for line in lines if STEP.match(line)]
    stages = STAGE.findall(_dockerfile(build))
    return bool(steps) and any(steps[-1][:2] == ["FROM", stage] for stage in stages)
