"""Builds in which Podman's cache would miss an edit."""

from __future__ import annotations

import os
import queue
import random
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from muster.compose.build_lock import only_build
from muster.compose.builds import Build, run_build
from muster.compose.podman_cache import escapes_cache
from muster.scheduler.commands.images.engines import Engine
from testkit.image_archives import fake_docker
from testkit.registry import busybox_layer

BINDING = (
    "--mount=type=bind,target=/src",
    "--mount=target=/src",
    "--mount=source=uv.lock,target=/type=cache",
    '--mount="target=/my src,type=bind"',
    "--mount=type=${KIND},target=/src",
    "--mount=from=build,target=/src",
    "--mount=type=cache,from=build,target=/src",
    "<<END",
    "cat <<-'END'",
)
HARMLESS = (
    "--mount=type=cache,target=/root/.cache",
    '--mount="id=key,type=secret"',
    "--mount=type=ssh",
    "--mount=target=/tmp,type=tmpfs",
    "--network=none",
    'cat <<<"text"',
)


def test_a_bind_is_found_however_its_lines_are_broken():
    rng = random.Random(1)
    for _ in range(500):
        binding = rng.sample(BINDING, rng.randrange(2))
        words = [*rng.sample(HARMLESS, rng.randrange(3)), *binding]
        rng.shuffle(words)
        text = f"{rng.choice(('RUN', 'run', 'ONBUILD RUN'))} {' '.join(words)} make"
        escape, end = rng.choice("\\`"), rng.choice(("\n", "\r\n"))
        between = rng.choice(("", end, f"  # no --mount=type=bind{end}"))
        for at in sorted(rng.sample(range(4, len(text)), 3), reverse=True):
            text = f"{text[:at]}{escape}{rng.choice(('', ' '))}{end}{between}{text[at:]}"
        assert escapes_cache(f"FROM base{end}{text}{end}") == bool(binding), text


@pytest.mark.parametrize(
    ("instructions", "escapes"),
    [
        ("ARG V\nENV RELEASE=$V", True),
        ("arg A=1 V=2\nlabel a=b \\\n v=${V:-0}", True),
        ("ONBUILD ARG V\nONBUILD WORKDIR /$V", True),
        ("ARG V\nFROM base:$V\nRUN make $V\nCMD serve $V\nENV PATH=$VENV:$PATH", False),
    ],
)
def test_an_argument_escapes_the_cache_outside_of_commands(instructions, escapes):
    assert escapes_cache(f"FROM base\n{instructions}\n") == escapes


def test_podman_is_known_under_the_name_docker_too(tmp_path):
    environ = fake_docker(tmp_path, b"")
    script = (tmp_path / "docker").read_text()
    (tmp_path / "docker").write_text(f'{script}[ "$1" != info ] || echo "buildahVersion: 1.28.2"')
    build = Build(str(tmp_path), ("--file=-", "--pull"), "RUN --mount=target=/src make")
    run_build(build, "web", Engine("docker", environ), print)
    assert "--no-cache" in (tmp_path / "builds").read_text().split()


def test_a_build_waits_only_for_another_one_of_its_image(tmp_path):
    engine = Engine("docker", fake_docker(tmp_path, b"") | {"HOME": str(tmp_path)})
    build, lines = Build(str(tmp_path)), queue.Queue()
    with ThreadPoolExecutor() as pool:
        with only_build("web", engine.environ, print):
            waiting = pool.submit(run_build, build, "web", engine, lines.put)
            waiting.add_done_callback(lines.put)
            assert lines.get() == "web: waiting for another command that builds it"
            assert not (tmp_path / "builds").exists()
            run_build(build, "worker", engine, print)
        waiting.result()


def test_a_user_without_a_writable_home_can_build(tmp_path):
    engine = Engine("docker", fake_docker(tmp_path, b"") | {"HOME": "/dev/null"})
    run_build(Build(str(tmp_path)), "web", engine, print)
    assert (tmp_path / "builds").exists()


class Podman:
    """The real one, with a store of its own."""

    def __init__(self, directory: Path) -> None:
        settings = directory / "storage.conf"
        settings.write_text(
            f'[storage]\ndriver = "vfs"\ngraphroot = "{directory}/a"\nrunroot = "{directory}/b"'
        )
        own = {"CONTAINERS_STORAGE_CONF": str(settings), "BUILDAH_ISOLATION": "chroot"}
        own["XDG_CACHE_HOME"] = str(directory)
        self.engine = Engine("podman", os.environ | own)
        self.context = directory / "context"
        self.context.mkdir()
        self.import_base("1")

    def import_base(self, label: str) -> None:
        command = ["podman", "import", "-q", f"--change=ENV=BASE={label}", "-", "localhost/box"]
        subprocess.run(command, input=busybox_layer(), env=self.engine.environ, check=True)

    def build(self, dockerfile: str, *more: str) -> str:
        limits = "--ulimit=nofile=1024", "--ulimit=nproc=1024"
        options = ("--file=-", "--network=host", *limits, *more)
        return run_build(Build(str(self.context), options, dockerfile), "web", self.engine, print)

    def app_of(self, image_id: str) -> str:
        return Path(self.engine.run("image", "mount", image_id), "app").read_text()


READ = "busybox cat /src/code >/app"
FORMS = {
    "bind": f"FROM localhost/box\nRUN --mount=type=bind,target=/src {READ}",
    "stage": "FROM scratch AS source\nCOPY code /\nFROM localhost/box\n"
    f"RUN --mount=type=bind,from=source,target=/src \\\n {READ}",
    "onbuild": "FROM localhost/trigger",
}


@pytest.mark.integration
@pytest.mark.root
@pytest.mark.skipif(not shutil.which("podman"), reason="needs podman")
@pytest.mark.parametrize("form", FORMS)
def test_podman_builds_each_edit_and_nothing_else(tmp_path, form):
    podman = Podman(tmp_path)
    trigger = podman.build(f"FROM localhost/box\nONBUILD RUN --mount=type=bind,target=/src {READ}")
    podman.engine.run("tag", trigger, "localhost/trigger")
    for code in ("one", "two", "one"):
        (podman.context / "code").write_text(code)
        image_id = podman.build(FORMS[form])
        assert podman.app_of(image_id) == code
    assert podman.build(FORMS[form]) == image_id
    podman.import_base("2")
    assert podman.build(FORMS[form]) != image_id
    assert podman.engine.run("images", "--format={{.Repository}}").count("muster-build/") == 1


@pytest.mark.integration
@pytest.mark.root
@pytest.mark.skipif(not shutil.which("podman"), reason="needs podman")
def test_podman_gives_an_image_the_present_value_of_an_argument(tmp_path):
    podman = Podman(tmp_path)
    for value in ("one", "two", "one"):
        image_id = podman.build("FROM localhost/box\nARG V\nENV R=$V", f"--build-arg=V={value}")
        assert f"R={value}" in podman.engine.run("inspect", "--format={{.Config.Env}}", image_id)


@pytest.mark.integration
@pytest.mark.root
@pytest.mark.skipif(not shutil.which("podman"), reason="needs podman")
def test_podman_builds_a_stage_that_an_argument_names(tmp_path):
    podman = Podman(tmp_path)
    stages = "".join(f"FROM localhost/box AS st-{x}\nRUN echo {x} >/app\n" for x in "ab")
    image_id = podman.build(f"ARG V=b\n{stages}FROM st-$V\nENV A=1")
    assert podman.app_of(image_id) == "b\n"
