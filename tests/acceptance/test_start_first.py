"""The mechanics of `start-first` with real Podman and nftables, on one booted host.

A visitor outside the host reads a page that names its version, and adds its token to a file in the
volume. `test_releases` has a real application, and faults during a release.
"""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest

from hostkit import images
from hostkit.network import NETWORK
from hostkit.systems import FULL
from hostkit.visitor import Visitor, Website
from hostkit.waiting import until

INGRESS = f"{NETWORK}.80"
IMAGE = images.APPLICATION.name
PAGE = """#!/bin/sh
[ -z "$QUERY_STRING" ] || echo "$QUERY_STRING" >>/srv/web/tokens
printf 'Content-Type: text/plain\\r\\n\\r\\n%s %s %s' "$VERSION" "$MUSTER_EPOCH" "$(hostname)"
"""
MAC_IS_SET = "3"
"""Otherwise, the start of a container may change the address of the bridge."""
SERVE = "trap 'sleep $DRAIN; exit' TERM; httpd -f -p 8000 -h /www & echo serves $VERSION; wait"
FIRST = "--start-first --health http://127.0.0.1:8000/"

DOWNLOAD_BYTES = 1_000_000
"""More than the client's buffer takes, and less than that of the server."""
GRACEFUL = (
    "trap 'kill $!; while pidof httpd; do sleep 1; done; exit' TERM; echo up >/tmp/index.html; "
    f"head -c {DOWNLOAD_BYTES} /dev/zero >/tmp/big; httpd -f -p 8000 -h /tmp & wait"
)
DOWNLOAD = """
import os, time, urllib.request
response = urllib.request.urlopen("http://127.0.0.1:8124/big", timeout=20)
while not os.path.exists("/root/go"):  # it is slower than the whole release
    time.sleep(0.1)
print(len(response.read()))
"""


@pytest.fixture(scope="module")
def host(shared_lab):
    cluster = shared_lab.booted(1, system=FULL)
    cluster.form(f"--worker --allow-address {INGRESS}/24 --allow-data /srv --allow-image '*'")
    images.load(cluster, images.APPLICATION)
    cluster.run(f"muster ingress enable --address {INGRESS}/24 --internal '*'")
    cluster.up.write("/root/page", PAGE, 0o755)
    cluster.up.write("/root/index.html", "up")
    return cluster.up


@contextlib.contextmanager
def serving(host, name, *versions):
    """No request fails during the block, and exactly these versions answer, with one epoch."""
    site = Website(INGRESS, name=name, authority=host.run("muster ingress ca"))
    with Visitor(lambda token: site.get(f"/cgi-bin/page?{token}").text.split()) as first:
        first.next_answer()
    with Visitor(lambda token: site.get(f"/cgi-bin/page?{token}").text.split()) as ledger:
        ledger.next_answer()
        yield ledger
        ledger.next_answer()
    assert not ledger.failed()
    assert tuple(dict.fromkeys(each.answer[0] for each in ledger)) == versions
    assert len({tuple(each.answer[1:]) for each in ledger}) == 1


def run_single(host, version, *options, script=SERVE, code=0):
    files = "--file /root/page:/www/cgi-bin/page --file /root/index.html:/www/index.html"
    return host.run(
        f"muster run --name web --replace --image {IMAGE} --route web.test:8000 {files} "
        f"--data /srv/web --data-replicas 0 -e VERSION={version} -e DRAIN=0 {' '.join(options)} "
        f"""-- sh -c "{script.replace("$", chr(92) + "$")}" """,
        code=code,
    )


def leftovers(host):
    networks = "podman network ls --quiet | grep -v '^podman$'; ls /sys/class/net | grep ^veth"
    return host.run(f"podman ps --all --quiet; {networks}; true")


def test_a_single_container_keeps_its_data_and_its_hostname_and_then_overlaps(host):
    run_single(host, 1)
    with serving(host, "web.test", "1") as before:
        pass
    run_single(host, 2, FIRST)
    with serving(host, "web.test", "2", "3", "4") as after:
        run_single(host, 3, FIRST)
        output = run_single(host, 9, FIRST, script="echo no such module; exit 3", code=1)
        host.write("/root/password", "new")
        run_single(host, 4, FIRST, "--secret password=/root/password")
    assert "web@candidate: no such module" in output
    assert "serves 3" not in output
    assert before[0].answer[2] == after[0].answer[2] == "web"
    assert host.run("cat /sys/class/net/podman*/addr_assign_type").split() == [MAC_IS_SET]
    tokens = host.run("muster exec web -- cat /srv/web/tokens").split()
    assert {str(each.token) for each in (*before, *after)} <= set(tokens)
    assert "web@candidate: no such module" in host.run("muster logs web --failed")
    host.run("muster rm web")
    until(lambda: not leftovers(host), "a container or a network is left")


def test_a_slow_download_gets_the_bytes_that_the_old_version_has_left_in_its_socket(host):
    options = FIRST, "--stop-after 3m --tmpfs /tmp --port local=127.0.0.1:8124:8000"
    run_single(host, 1, *options, script=GRACEFUL)
    host.write("/root/download.py", DOWNLOAD)
    with ThreadPoolExecutor() as pool:
        received = pool.submit(host.run, "python3 /root/download.py")
        run_single(host, 2, *options, script=GRACEFUL)
        until(lambda: "web@old: it has ended" in host.run("muster logs web"), "it does not end")
        host.write("/root/go", "")
        assert int(received.result()) == DOWNLOAD_BYTES
    host.run("muster rm web")
    until(lambda: not leftovers(host), "a container or a network is left")


def apply_group(host, version, *, check, script=SERVE, image=IMAGE, code=0):
    host.write(
        "/root/shop.toml",
        f'''
        [shop]
        network = "private"
        healthy-within = "20s"
        [[shop.members]]
        name = "app"
        image = "{image}"
        command = ["sh", "-c", """{script}"""]
        env = {{ VERSION = "{version}", DRAIN = "15" }}
        file = ["page:/www/cgi-bin/page", "index.html:/www/index.html"]
        tmpfs = "/srv/web"
        route = "shop.test:8000"
        port = {{ local = "127.0.0.1:8123:8000" }}
        health = "{check}"
        stop-after = "1m"
        restart = "alone"
        start-first = true
        ''',
    )
    return host.run("cd /root; muster apply shop.toml --yes", code=code)


def members(host):
    (instance,) = host.json("muster ps shop")["programs"][0]["copies"]
    return {each["name"]: each["state"] for each in instance["members"]}


def test_checks_and_commands_reach_the_version_that_they_name(host):
    by_name = "wget -qO- http://app:8000/"
    by_port = "http://127.0.0.1:8123/"
    assert "no HEALTHCHECK" in apply_group(host, 1, check="image", code=1)
    apply_group(host, 1, check=by_name)
    with serving(host, "shop.test", "1", "2"):
        for check in (by_name, by_port):  # the old version would pass both
            deaf = "trap exit TERM; sleep 600 & wait"
            assert "not healthy within" in apply_group(host, 9, check=check, script=deaf, code=1)
        assert "visitors notice no pause" in apply_group(host, 2, check=by_port)
        assert members(host) == {"app": "running", "app@old": "stopping"}
        for target, version in (("app", "2"), ("app@old", "1")):
            assert host.run(f"muster exec shop/{target} -- env").count(f"VERSION={version}") == 1
        listed = host.run("cat /run/containers/networks/aardvark-dns/muster-shop-*").splitlines()
        assert len(listed) == len(["the gateway", "the holder"])
        assert "Address: 10." in host.run("muster exec shop/app -- nslookup -type=a app.")
        assert host.run("curl -s 127.0.0.1:8123/cgi-bin/page").split()[0] == "2"
        assert "app@candidate: serves 2" in host.run("muster logs shop/app")
        until(lambda: members(host) == {"app": "running"}, "the old version does not end")

    site = Website(INGRESS, name="shop.test", authority=host.run("muster ingress ca"))
    epoch = site.get("/cgi-bin/page").text.split()[1]
    host.run("podman kill muster-shop-0-app")
    until(lambda: "the holder of app" in host.run("muster logs shop"), "nobody misses the holder")
    with Visitor(lambda _: site.get("/cgi-bin/page").text.split()) as ledger:
        assert ledger.next_answer().answer[1] != epoch
    host.run("muster rm shop")
    until(lambda: not leftovers(host), "a container or a network is left")


def test_an_old_member_that_crashes_keeps_its_image_although_the_tag_has_moved(host):
    def release(build, script, code=0):
        host.run(
            f"podman create --name base {IMAGE} && "
            f"podman commit --change 'ENV BUILD={build}' base localhost/own && podman rm base"
        )
        check = "http://127.0.0.1:8000/"
        apply_group(host, build, check=check, script=script, image="localhost/own", code=code)

    release(1, SERVE)
    with ThreadPoolExecutor() as pool:
        failing = pool.submit(release, 2, "trap exit TERM; sleep 600 & wait", code=1)
        until(lambda: "app@candidate" in members(host), "no candidate starts")
        host.run("muster exec shop/app -- kill 1")
        failing.result()
    until(lambda: host.run("muster logs shop/app").count("serves 1") > 1, "it does not restart")
    until(lambda: members(host) == {"app": "running"}, "the old version does not come back")
    assert "BUILD=1" in host.run("muster exec shop/app -- env").split()
    host.run("muster rm shop")
    until(lambda: not leftovers(host), "a container or a network is left")
