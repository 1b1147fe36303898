"""A stack whose tag moves in the registry is deployed, fails over to a host that has replaced
another, and is rolled back. Each container writes its release into the volume."""

import pytest

from hostkit.waiting import until
from testkit.registry import serving

BROKEN = 5
STARTS = "/srv/shop/app/starts"
APPLY = "muster apply /root/shop.toml --yes"

STACK = """\
[shop]
data = "/srv/shop"
network = "private"
on-failure = "rollback"
data-replicas = 2
healthy-within = "30s"
prefer = ["n1"]
"""
MEMBER = """
[[shop.members]]
name = "{name}"
image = "{registry}/{name}:latest"
volume = ["{name}:/data"]
stop-after = "1s"
command = ["sh", "-c", "echo $RELEASE >>/data/starts; test $RELEASE != {broken} && sleep 9999"]
"""


def check_starts(host, *expected):
    """Exactly these releases have opened the volume so far."""

    def releases():
        return tuple(map(int, host.run(f"cat {STARTS} 2>/dev/null", code=None).split()))

    until(lambda: len(releases()) >= len(expected), "the stack does not start")
    assert releases() == expected


@pytest.mark.needs("busybox")
def test_each_start_has_the_image_of_its_version_although_the_tag_moves(lab):
    hosts = lab.booted(4)
    first, dead, drained, new = hosts
    registry = lab.enter_context(serving(lab.address))
    members = [MEMBER.format(name=x, registry=registry.name, broken=BROKEN) for x in ("db", "app")]
    for host in hosts:
        host.write("/root/shop.toml", STACK + "".join(members))
        host.write("/etc/containers/registries.conf", registry.settings)
    cluster = hosts.without(new)
    allowed = "".join(f" --allow-image {registry.name}/{x}:latest" for x in ("db", "app"))
    cluster.form(f"--worker --allow-data /srv{allowed}")
    drained.run(f"muster drain {drained.name}")

    def holder():
        return hosts.named(new.run("muster where shop").split()[0])

    registry.push("db:latest", release=17)
    pushed = [registry.push("app:latest", release=1)]
    first.run(APPLY)
    check_starts(first, 1)
    pushed.append(registry.push("app:latest", release=2))
    first.run(f"{APPLY} --pull")
    check_starts(first, 1, 2)

    registry.push("app:latest", release=3)
    dead.cut_power()
    cluster.join(new)
    first.run(f"muster raft remove {dead.name}")
    first.run(f"muster forget {dead.name}")
    until(lambda: first.succeeds("muster safe-to-stop"), "the new host does not vote")
    until(lambda: new.has(STARTS), "the new host gets no replica")
    first.run("muster data sync shop")
    first.cut_power()
    check_starts(new, 1, 2, 2)

    new.run(f"muster undrain {drained.name}")  # a trial needs a host for its snapshot
    new.run("muster rollback shop --yes")
    check_starts(holder(), 1, 2, 2, 1)
    pushed.append(registry.push("app:latest", release=BROKEN))
    new.run(f"{APPLY} --pull", code=1)
    check_starts(holder(), 1, 2, 2, 1, 1)
    history = new.run("muster history shop")
    assert all(digest in history for digest in pushed)
