"""One release of Debian, from `make release` to the purge, as docs/operating/install.md says.

A fourth host builds the release, and serves its apt source.
"""

import re

import pytest

from hostkit import faults, images
from hostkit.booted import CONFIG
from hostkit.cluster import each
from hostkit.images import BASE, REGISTRY
from hostkit.waiting import until
from systemd import builder, workload
from systemd.admin import ADDRESS, STATE, await_healthy, purged
from testkit.releases import ROOT

FILES = f"{builder.SOURCE}/dist/release"
KINDS = ("store", "agent", "service")


@pytest.mark.parametrize("debian", [pytest.param("debian12", marks=pytest.mark.soak), "debian13"])
def test_a_release_installs_from_its_apt_source_and_fails_over(lab, debian):
    maker = builder.make(lab, debian, f"release KEY={builder.KEY}")
    assert_is_signed_and_complete(maker)
    maker.run(f"systemd-run busybox httpd -f -h {FILES}/apt")

    first, *others = cluster = lab.booted(system=builder.DEBIAN[debian], package=False)
    page = (ROOT / "docs/operating/install.md").read_text()
    (commands,) = re.findall(r"```sh\nsource=\S+\n(.*?)```", page, flags=re.DOTALL)
    source = f"source=http://{maker.address}"
    cluster.run_everywhere(f"set -e; {source}\n{commands}")
    allowed = f"--allow-image '{REGISTRY}/*' --allow-data /srv --allow-address {ADDRESS}/24"
    cluster.form(f"--worker {allowed}")
    assert "synced in C" in first.run("muster info")

    images.load(cluster, BASE)
    each(cluster, workload.start_gateway)
    workload.run_service(first)
    first.run(f"muster run /opt/tally.py --prefer {first}")
    options = f"--image {BASE.name} --port http=8081:80 --prefer {first}"
    first.run(f"muster run --name web {options} -- httpd -f -h /")
    for name in ("service", "tally", "web"):
        assert first.name in first.run(f"muster where {name}")

    with workload.visited(KINDS, others) as ledger:
        workload.await_writes(ledger, KINDS, 20)
    assert ledger.failed() == []
    # A power cut loses what was written to a volume after its last snapshot.
    read = f"cat {workload.VOLUME}/numbers"
    written = first.run(read)
    until(lambda: all(x.run(read, code=None) == written for x in others), "a replica is behind")

    with faults.POWER_CUT(first):
        workload.await_service()
        urls = (f"{host.address}:8081/bin/busybox" for host in others)
        fetch = " || ".join(f"curl -sfm 1 -o /dev/null {url}" for url in urls)
        until(lambda: others[0].succeeds(fetch), "the container does not answer")
        for kind in KINDS:
            assert workload.kept(kind, others[0]) == [x.token for x in ledger.of(kind)]
    await_healthy(first, voters=3)

    for host in cluster:
        settings = host.read(CONFIG)
        host.run("apt-get purge -y muster")
        assert [path for path in ("/etc/muster", STATE, "/usr/lib/muster") if host.has(path)] == []
        assert host.read(f"{purged(host)}/muster.toml") == settings
        assert host.run("podman ps --all --quiet") == ""


def assert_is_signed_and_complete(maker):
    maker.run(f"cd {FILES} && gpg --verify SHA256SUMS.asc && sha256sum --check SHA256SUMS")
    pip = f"{builder.SOURCE}/.venv/bin/pip"
    maker.run(f"{pip} install --dry-run --ignore-installed --no-deps {FILES}/*.whl")
    maker.run(f"dpkg-deb --extract {FILES}/*.deb /root/unpacked")
    # Without the system's packages, which could stand in for a missing one
    home = "/root/unpacked/usr/lib/muster"
    maker.run(f"echo include-system-site-packages = false >>{home}/pyvenv.cfg")
    maker.run(f"{pip} --python {home}/bin/python3 check")
