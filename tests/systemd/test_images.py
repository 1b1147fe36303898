"""Three hosts with Podman, of which two have an image. A container never runs on both."""

import pytest

from hostkit import faults, images
from hostkit.host import Service
from hostkit.images import BASE, HOSTS_PYTHON, REGISTRY
from hostkit.waiting import until
from systemd.admin import await_keepers, await_output
from systemd.succession import COMMAND, CONTAINER, await_successor, holder_of, new_beats


@pytest.fixture(scope="module")
def cluster(shared_lab):
    cluster = shared_lab.booted()
    cluster.form(f"--worker --allow-image '{REGISTRY}/*'")
    images.load(cluster[:2], BASE)
    return cluster


def await_no_container(host):
    until(lambda: not host.run("podman ps --all --quiet"), f"a container is left on {host}")


def test_a_container_ends_before_it_starts_elsewhere(shared_lab, cluster):
    beats = new_beats(shared_lab)
    options = f"{CONTAINER} --network host --port http=8080 --stop-after 1s"
    cluster.run(f"muster run --name shop {options} -- {COMMAND}")
    holder = holder_of(cluster, beats)
    (other,) = (host for host in cluster[:2] if host is not holder)
    assert f"cannot pull {BASE.name}" in cluster.run("muster explain shop")
    assert holder.run("podman ps --format '{{.Names}}'") == "muster-shop-0\n"

    move = faults.Fault("move", lambda x: x.run(f"muster move shop --to {other}"), lambda _: None)
    for fault in (move, faults.PARTITION, faults.dead(Service.WORKER)):
        holder, old = holder_of(cluster, beats), beats.runs()[-1]
        with fault(holder):
            await_successor(cluster.without(holder), beats, old)
        await_keepers(holder)
        await_no_container(holder)

    cluster.run("muster rm shop")
    for host in cluster:
        await_no_container(host)


def test_a_health_check_reaches_a_published_port(cluster):
    options = "--port http=8081:80 --health http://127.0.0.1:8081/bin/busybox"
    cluster.run(f"muster run --name web --image {BASE.name} {options} -- httpd -f -h /")
    cluster.run("muster rm web")


def test_a_container_has_only_the_right_of_its_token_also_after_a_restart_of_the_daemon(cluster):
    """It borrows the command `muster` from its host."""
    host = cluster[0]
    mounts = " ".join(f"--volume {each}" for each in HOSTS_PYTHON)
    options = f"--on {host} --image {BASE.name} --network none --user 1000 {mounts}"
    host.run(f"muster run --name cart {options} --may 'use:cart*' --stop-after 1s -- sleep 600")
    inside = "podman exec muster-cart-0 /usr/bin/muster"
    host.run(f"{inside} kv put cart/anna tea")
    refusal = host.run(f"{inside} kv put bank 1", code=6)
    assert "use" in refusal
    assert "program cart" in refusal
    host.run("podman exec --user 1001 muster-cart-0 sh -c 'cat $MUSTER_TOKEN_FILE'", code=1)
    as_root = "podman exec --user 0 muster-cart-0 sh -c"
    host.run(f"{as_root} 'unset MUSTER_TOKEN_FILE; /usr/bin/muster kv get cart/anna'", code=6)

    before = host.run("podman ps --quiet")
    host.run("systemctl restart musterd")
    await_output(host, f"{inside} kv get cart/anna | grep -x tea", "tea")
    assert host.run("podman ps --quiet") == before
    host.run("muster rm cart")
