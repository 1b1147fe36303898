"""A stack whose tag moves in the registry is deployed, fails over to a host that has replaced
another, and is rolled back. Each container writes its release into the volume."""

from __future__ import annotations

from systemd.cluster import each, install, set_up
from systemd.containers import NETWORK, join_bridge
from systemd.journey import expect
from systemd.stack_hosts import add_podman_disk, allow, boot
from testkit.registry import serving

TIMEOUT_S = 120.0
BROKEN = 5

STACK = """\
[shop]
data = "/srv/shop"
network = "private"
on-failure = "rollback"
data-replicas = 2
healthy-within = "30s"
prefer = ["n2"]
"""
MEMBER = """
[[shop.members]]
name = "{name}"
image = "{registry}/{name}:latest"
volume = ["{name}:/data"]
stop-after = "1s"
command = ["sh", "-c", "echo $RELEASE >>/data/starts; test $RELEASE != {broken} && sleep 9999"]
"""
APPLY = "muster apply /root/shop.toml --yes"


def digests(report, hosts, package):
    """Run all steps. Errors: Failed."""
    step = report.step
    first, dead, drained, new = hosts
    join_bridge()
    each(hosts, add_podman_disk)
    step("boot four hosts with Podman", lambda: each(hosts, boot))
    step("install the package on each", lambda: each(hosts, lambda host: install(host, package)))
    step("make a cluster of three", lambda: set_up(hosts[:3]))
    with serving(f"{NETWORK}.1") as registry:
        each(hosts[:3], lambda host: _allow(host, registry))
        registry.push("db:latest", release=17)
        pushed = [registry.push("app:latest", release=1)]
        drained.run(f"muster drain {drained.name}")
        step("deploy release 1", lambda: _after(APPLY, first, "1"))
        pushed.append(registry.push("app:latest", release=2))
        step("--pull takes release 2", lambda: _after(f"{APPLY} --pull", first, "1 2"))
        registry.push("app:latest", release=3)
        step("the tag moves, and a host is replaced", lambda: _replace(first, dead, new, registry))
        first.cut_power()
        step("the stack fails over to the new host", lambda: _after("true", new, "1 2 2"))
        new.run(f"muster undrain {drained.name}")  # a trial needs a host for its snapshot
        left = new, drained
        step("a rollback", lambda: _ends_with("muster rollback shop --yes", 0, left, "1 2 2 1"))
        pushed.append(registry.push("app:latest", release=BROKEN))
        step("a broken release", lambda: _ends_with(f"{APPLY} --pull", 1, left, "1 2 2 1 1"))
        history = new.run("muster history shop")
        expect(all(digest in history for digest in pushed), f"the history is: {history}")


def _allow(host, registry):
    members = [MEMBER.format(name=n, registry=registry.name, broken=BROKEN) for n in ("db", "app")]
    host.write("/root/shop.toml", STACK + "".join(members))
    host.write("/etc/containers/registries.conf", registry.settings)
    images = f'"{registry.name}/app:latest", "{registry.name}/db:latest"'
    allow(host, f'images = [{images}]\ndata = ["/srv"]\n')


def _after(command, host, expected):
    """Check the releases that have opened the volume so far."""

    def starts():
        found = host.run("cat /srv/shop/app/starts 2>/dev/null", code=None).split()
        return " ".join(found) if len(found) >= len(expected.split()) else ""

    host.run(command)
    found = host.until(starts, TIMEOUT_S, "the stack does not start")
    expect(found == expected, f"the releases {found} have run, in place of {expected}")
    return f"releases {found}"


def _replace(member, dead, new, registry):
    dead.cut_power()
    new.run(f"echo {member.read('/etc/muster/secret').split()[-1]} | muster join {member.address}")
    _allow(new, registry)
    for command in (f"raft remove {dead.name}", f"forget {dead.name}", "safe-to-stop"):
        member.run(f"until muster {command}; do sleep 1; done")
    new.until(lambda: new.has("/srv/shop/app/starts"), TIMEOUT_S, "it gets no replica")
    member.run("muster data sync shop")


def _ends_with(command, code, hosts, expected):
    hosts[0].run(command, code=code)
    where = hosts[0].run("muster where shop").split()[0]
    return _after("true", next(host for host in hosts if host.name == where), expected)
