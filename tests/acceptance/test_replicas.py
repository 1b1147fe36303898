"""A Compose project with three replicas goes through releases and a power cut.

A visitor outside the hosts uploads 20 files a second. The members write each start and end into a
ledger on the hosts' shared storage, and know nothing of muster but the name of their host.
"""

import itertools
import time

from hostkit import faults, images
from hostkit.booted import SHARED
from hostkit.ledger import Period, repeated
from hostkit.systems import FULL
from hostkit.visitor import Visitor, Website
from hostkit.waiting import until

IMAGE = images.BASE.name
COMPOSE = f"""\
name: shop
x-service: &service
  image: {IMAGE}
  init: true
  environment: {{ RELEASE: "$RELEASE", STATUS: "${{STATUS:-0}}" }}
  volumes: ["./app:/app:ro"]
x-storage: &storage
  volume: ["{SHARED}/shop:/storage"]
services:
  migrate:
    <<: *service
    command: /app/run migrate 3
    x-muster: *storage
  web:
    <<: *service
    command: /app/run web
    restart: always
    deploy: {{ replicas: 3 }}
    healthcheck: {{ test: [CMD, wget, -qO-, "http://127.0.0.1:8000/run"], interval: 2s }}
    depends_on:
      migrate: {{ condition: service_completed_successfully }}
    x-muster: {{ <<: *storage, route: "shop.test:8000" }}
  worker:
    <<: *service
    command: /app/run worker 100000
    restart: always
    x-muster: *storage
  nightly:
    <<: *service
    command: /app/run nightly 1
    x-muster: {{ <<: *storage, cron: "* * * * *" }}
x-muster:
  needs-mount: {SHARED}
"""
RUN = """\
#!/bin/sh
note() { echo "$1 $2 $RELEASE $MUSTER_NODE $(date +%s)" | tee -a /storage/ledger; }
note begin $1
[ $1 = web ] && exec httpd -f -p 8000 -h /app
sleep $2
[ $1 = migrate -a $STATUS != 0 ] && note fail $1 && exit 1
note end $1
"""
UPLOAD = """\
#!/bin/sh
echo $QUERY_STRING >>/storage/uploads
printf 'Content-Type: text/plain\\r\\n\\r\\n%s %s' $RELEASE $MUSTER_NODE
"""
THREADS = 4
INTERVAL_S = 0.16
"""With the time of a request, the threads send 20 requests a second."""


def test_three_replicas_survive_releases_and_a_power_cut(lab):
    cluster = lab.booted(3, system=FULL)
    cluster.form(f"--worker --allow-image '{images.REGISTRY}/*'")
    images.load(cluster, images.BASE)
    cluster.run("muster ingress enable --everywhere --internal '*'")
    project = f"{SHARED}/project"
    cluster.run(f"mkdir -p {SHARED}/shop {project}/app/cgi-bin")
    for path, text in {"compose.yaml": COMPOSE, "app/run": RUN, "app/cgi-bin/up": UPLOAD}.items():
        cluster.up.write(f"{project}/{path}", text)
    cluster.run(f"chmod -R a+rX {project}; chmod a+x {project}/app/run {project}/app/cgi-bin/up")

    def release(number, status=0):
        command = f"RELEASE={number} STATUS={status} muster apply compose.yaml --yes"
        began = time.time()
        cluster.run(f"cd {project}; {command}", code=status)
        lab.report(f"release {number} took {time.time() - began:.0f} s")

    def notes(member):
        lines = map(str.split, (lab.shared / "shop/ledger").read_text().splitlines())
        return [(what, *rest) for what, name, *rest in lines if name == member]

    def serves_on(count, number):
        began = time.time()

        def has_them():
            answers = {each.answer for each in visit.since(began).acknowledged()}
            return sum(answer.startswith(f"{number} ") for answer in answers) == count

        until(has_them, f"release {number} does not answer from {count} hosts")

    release(1)
    first = cluster.named(notes("migrate")[0][2])
    root = cluster.run("muster ingress ca")
    # The visitor stands for a load balancer that never chooses the front of the doomed host.
    fronts = [Website(x.address, name="shop.test", authority=root) for x in cluster.without(first)]
    for front in fronts:
        with Visitor(lambda _, front=front: front.get("/run")) as waiting:
            waiting.next_answer()
    turns = itertools.cycle(fronts)

    def upload(token):
        return next(turns).post(f"/cgi-bin/up?{token}").text

    with Visitor(upload, interval_s=INTERVAL_S, threads=THREADS) as visit:
        serves_on(3, 1)
        release(2, status=1)
        serves_on(2, 1)
        release(3)
        serves_on(3, 3)
        assert f"MUSTER_NODE={first.name}" in cluster.run("muster exec shop/worker -- env")
        assert all(host.name in cluster.run("muster logs shop/web") for host in cluster)
        until(lambda: notes("nightly"), "the job does not run")
        until(lambda: notes("nightly")[-1][0] == "end", "the job does not end")
        began = time.time()
        with faults.POWER_CUT(first):
            cut = Period("", began, time.time())
            until(lambda: notes("worker")[-1][2] != first.name, "the worker does not fail over")
            lab.report(f"the worker was back after {time.time() - began:.0f} s")
            serves_on(2, 3)
            release(4)
            serves_on(2, 4)
            until(lambda: notes("nightly")[-1][2] != first.name, "the job does not fail over")
        serves_on(3, 4)
    lab.report(f"{visit.summary()}, {len(visit) / (visit[-1].ended - visit[0].began):.0f} a second")

    assert not visit.failed([cut])
    uploads = (lab.shared / "shop/uploads").read_text().split()
    assert (visit.lost(uploads), repeated(uploads)) == ([], [])
    # Each start of instance 0 migrates, so the failover repeats release 3 on the next host.
    second = notes("worker")[-1][2]
    runs = ("1", first.name), ("2", first.name), ("3", first.name), ("3", second), ("4", second)
    ends = {"2": "fail"}
    expected = [(what, *run) for run in runs for what in ("begin", ends.get(run[0], "end"))]
    assert [note[:3] for note in notes("migrate")] == expected
    migrated = {number: int(at) for what, number, _, at in notes("migrate")[::-1] if what == "end"}
    assert all(int(at) >= migrated[number] for _, number, _, at in notes("web"))
    assert {note[2] for note in notes("worker") + notes("nightly")} == {first.name, second}
    nightly = [int(at) for what, _, _, at in notes("nightly") if what == "begin"]
    assert len(nightly) <= nightly[-1] // 60 - nightly[0] // 60 + 2  # the first one may be late
    assert all(one[0] != other[0] for one, other in itertools.pairwise(notes("nightly")))
    cluster.await_healthy()
