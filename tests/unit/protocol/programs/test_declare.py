"""A declaration that can never work is refused with one line."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from muster_protocol.errors import UsageError
from muster_protocol.programs.declare import (
    DECLARATION_BYTES_MAX,
    changed,
    changes,
    check_no_overlap,
    completed,
    created,
    held,
    started,
    with_choice,
)
from muster_protocol.programs.records import AgentCode, Container, DataRules, Health, Program, Task

SERVE = Task(command=("python3", "-m", "http.server"))
AGENT = Task(agent=AgentCode(module="counter"))
SHOP = Task(members=(Task(unit="mnt-nas.mount"), Task(unit="redis-server"), SERVE))
CART = Task(agent=AgentCode(module="cart", keyed=True))


def complete(program: Program, *files: str, size: int = 0) -> Program:
    return completed(program, name="web", files=files, size=size)


def of(*command: str, **more: object) -> Program:
    return Program(task=replace(SERVE, command=command, **more))


@pytest.mark.parametrize(
    ("program", "why"),
    [
        (Program(task=Task()), "name one thing that it runs"),
        (Program(task=replace(SERVE, unit="nginx")), "name one thing that it runs"),
        (of("docker", "run", "nginx"), "leave a container behind"),
        (of("/usr/bin/podman", "--log-level=debug", "run", "nginx"), "leave a container behind"),
        (of("docker", "compose", "up"), "leave a container behind"),
        (of("/usr/bin/docker", "run", "nginx"), "name its `image` or `unit` instead"),
        (of(container=Container(image="--privileged")), "an image has a name such as"),
        (of("systemd-run", "--wait", "server"), "systemd would start it apart from muster"),
        (of("machinectl", "-q", "shell", "alice@", "/bin/server"), "name the command itself"),
        (of("echo hi | wc -c"), "use sh -c 'echo hi | wc -c'"),
        (of("sleep", "1", ">", "/tmp/x"), "use sh -c 'sleep 1 > /tmp/x'"),
        (of("./server"), "./server: give the whole path"),
        (of("server", directory="srv"), "a path must begin with /"),
        (of("server", mounts=("nas",)), "a path must begin with /"),
        (of("server", "a\0b"), "zero byte"),
        (of("server", data="srv/wiki"), "a path must begin with /"),
        (of("server", data="/srv/../etc/"), "/etc belongs to the whole host"),
        (of("server", data="/"), "/ belongs to the whole host"),
        (of("server", data="/srv/a\nB=1"), "has a control character"),
        (of("server", more_data=("/srv/b",)), "follows a first directory"),
        (of("server", data="/srv/a", more_data=("b",)), "a path must begin with /"),
        (of("server", data="/srv/a", more_data=("",)), "a path must begin with /"),
        (of("server", data="/srv/a", more_data=("/srv/../etc",)), "/etc belongs to the whole host"),
        (of("server", data="/srv/a", more_data=("/srv/b\r",)), "has a control character"),
        (of("server", data="/srv/a", more_data=("/srv/a/",)), "/srv/a is named twice"),
        (of("server", data="/srv/a/b", more_data=("/srv/a",)), "/srv/a/b is inside /srv/a"),
        (of("server", data="//srv/a", more_data=("//srv/a/b",)), "is inside"),
        (of("server", data="/a", more_data=tuple(f"/b{n}" for n in range(16))), "at most 16"),
        (of(container=Container(image="db"), data="/srv/a:b"), "without a colon"),
        (of(container=Container(image="db", volumes=("/a/b",)), data="/a"), "would hide a part"),
        (of(container=Container(image="db", volumes=("/a:/v", "/v/b")), data="/a"), "would hide"),
        (of("server", data="/srv/wiki", may_overlap=True), "which ends without the quorum"),
        (replace(of("server", data="/srv/wiki"), replicas=2), "for a single instance"),
        (replace(of("server", data="/srv/wiki"), everywhere=True), "for a single instance"),
        (replace(of("server"), data=DataRules()), "name it as `data`"),
        (
            Program(task=Task(where=("true",), address="192.0.2.9/24", data="/srv/wiki")),
            "only a command or a unit has `data`",
        ),
        (of("server", environment={"A=B": "c"}), "a variable's name is wrong"),
        (of("server", environment={"": "c"}), "a variable's name is wrong"),
        (of("server", address="192.0.2.9"), "'192.0.2.9' is no address with its prefix length"),
        (of("server", address="127.0.0.1/8"), "127.0.0.1 cannot move: it is a loopback"),
        (of("server", address="nas/24"), "no address with its prefix length"),
        (of("server", address="192.0.2.9/24", may_overlap=True), "on one host only"),
        (of("server", where=("true",)), "name one thing that it runs"),
        (Program(task=Task(where=("true",))), "name that"),
        (Program(task=Task(unit="nginx", user="root")), "a unit has its own user"),
        (Program(task=SERVE, everywhere=True, replicas=2), "everywhere, or N times"),
        (Program(task=SERVE, balance=True, replicas=2), "only a single service"),
        (Program(task=replace(AGENT, once=True)), "an agent runs all the time"),
        (Program(task=CART, replicas=2), "on all hosts already: leave out `replicas`"),
        (Program(task=CART, everywhere=True), "on all hosts already: leave out `replicas`"),
        (Program(task=replace(CART, may_overlap=True)), "leave out `--when-alone keep`"),
        (Program(task=CART, prefer=("n1",)), "name them with `on`"),
        (Program(task=replace(CART, address="192.0.2.9/24")), "on one host only"),
        (Program(task=replace(AGENT, address="192.0.2.9/24"), everywhere=True), "on one host"),
        (Program(task=replace(SHOP, once=True)), "a group runs all the time"),
        (Program(task=SHOP, cron="@daily"), "declare a job as a program of its own"),
        (Program(task=replace(SERVE, replicas=2)), "only a member of a group has"),
        (Program(task=replace(SHOP, data="/srv/shop")), "with units has no `data`: mount shared"),
        (Program(task=replace(SHOP, user="bob")), "no user: write that for each member"),
        (
            Program(task=replace(SHOP, command=("x",))),
            "name one thing that it runs",
        ),
        (
            Program(task=replace(SHOP, address="192.0.2.9/24"), everywhere=True),
            "an address can be on one host only",
        ),
        *(
            (Program(task=Task(members=(SERVE, member))), why)
            for member, why in (
                (Task(), "a member is one command, or one systemd unit, or one container"),
                (replace(SERVE, unit="nginx"), "a member is one command"),
                (AGENT, "a member is one command"),
                (SHOP, "a member is one command"),
                (replace(SERVE, directory="srv"), "a path must begin with /"),
                (Task(unit="nginx", user="bob"), "a unit has its own user"),
            )
        ),
        (Program(task=SERVE, retry=True), "only a job can be repeated"),
        (Program(task=SERVE, cron="@daily", at_boot=True), "at its times (cron), or at boot"),
        (Program(task=SERVE, at_boot=True, replicas=2), "everywhere, or N times"),
        (Program(task=SERVE, delay_s=60.0), "only the runs of a schedule (cron) have a delay"),
        (Program(task=SERVE, waits=True), "only a run of a schedule (cron) can wait"),
        (of("server", limit_s=60.0), "only a job has a time limit"),
        (Program(task=SERVE, cron="every night"), "cron 'every night': it needs five fields"),
        (Program(task=SERVE, cron="0 0 30 2 *"), "Bad day-of-month"),
        (Program(task=SERVE, cron="*/90 * * * *"), "a step of the minute is at most 60, not 90"),
        (Program(task=SERVE, cron="0 8-20/2,0/36 * * *"), "a step of the hour is at most 24"),
        (Program(task=SERVE, cron="@daily", zone="Mars/Base"), "'Mars/Base' is unknown here"),
        *(
            (of("server", health=health), "a health check is")
            for health in (
                Health(),
                Health(target="http://"),
                Health(target="ftp://host/"),
                Health(target="5432"),
                Health(target="host:0"),
                Health(target="::1:80"),
                Health(target="host:80", command=("true",)),
            )
        ),
    ],
)
def test_what_can_never_work_is_refused(program: Program, why: str) -> None:
    with pytest.raises(UsageError) as refused:
        complete(program)
    assert why in str(refused.value)
    assert "\n" not in str(refused.value)


@pytest.mark.parametrize(
    "program",
    [
        of("docker", "system", "prune"),
        of("find", "/tmp", "-exec", "rm", "{}", ";"),
        of("grep", "-r", "docker run", "/etc"),
        of("systemd-run", "--scope", "server"),
        of("/usr/local/bin/backup-docker", "start"),
        of("redis-server", "--daemonize", "no"),
        of("sh", "-c", "true && exec server"),
        of("./server", directory="/srv"),
        of("./server", container=Container(image="localhost:5000/shop@sha256:0a")),
        of("server", address="2001:db8::9/64", health=Health(target="[::1]:80")),
        of("server", health=Health(target="https://localhost/health")),
        Program(task=Task(address="192.0.2.9/24", where=("pg_isready",))),
    ],
)
def test_what_may_work_is_taken(program: Program) -> None:
    assert complete(program) == program


def test_what_follows_is_filled_in() -> None:
    assert complete(Program(task=Task(unit="postgresql@15-main"))).task.unit == (
        "postgresql@15-main.service"
    )
    nightly = complete(Program(task=SERVE, cron="@daily"))
    assert (nightly.cron, nightly.zone, nightly.task.once) == ("0 0 * * *", "UTC", True)
    assert complete(Program(task=SERVE, everywhere=True)).task.may_overlap
    assert not complete(Program(task=AGENT, everywhere=True)).task.may_overlap, "it has a state"
    assert complete(Program(task=SERVE), "password").task.secrets == ("password",)


def test_the_health_check_of_a_group_is_that_of_its_last_member() -> None:
    check, own = Health(target="[::1]:80"), Health(command=("true",))
    task = complete(Program(task=replace(SHOP, health=check))).task
    assert task.health is None
    assert task.units == ("mnt-nas.mount", "redis-server.service")
    assert [each.health for each in task.members] == [None, None, check]
    ended = replace(SHOP, health=check, members=(replace(SERVE, health=own),))
    assert complete(Program(task=ended)).task.members[0].health == own


def test_members_have_names_that_tell_them_apart() -> None:
    shell = Task(command=("/bin/sh", "-c", "true"))
    assert Task(members=(shell, *SHOP.members, shell)).member_names == (
        *("sh 1", "mnt-nas.mount", "redis-server", "python3", "sh 2"),
    )


def test_a_declaration_has_a_largest_size() -> None:
    complete(Program(task=SERVE), "key", size=DECLARATION_BYTES_MAX - 1_000)
    with pytest.raises(UsageError, match="65536 fit"):
        complete(Program(task=SERVE), "key", size=DECLARATION_BYTES_MAX)


def test_only_a_change_of_the_task_starts_the_instances_again() -> None:
    before = Program(task=SERVE, version=4, declared_wall=10.0)

    def after(wanted: Program, **more: bool) -> int:
        flags = {"has_new_files": False, "restart": False, **more}
        return changed(before, wanted, wall=20.0, **flags).version

    assert after(Program(task=SERVE, replicas=3)) == 4
    assert after(of("other")) == 5
    assert after(Program(task=SERVE), restart=True) == 5
    assert after(Program(task=SERVE), has_new_files=True) == 5


def test_instances_run_on_if_only_their_health_check_changes() -> None:
    """`alike_since` tells from which version on."""

    def after(before: Program, task: Task, **more: bool) -> Program:
        flags = {"has_new_files": False, "restart": False, **more}
        return changed(before, Program(task=task), wall=20.0, **flags)

    first = Program(task=SERVE, version=4)
    check, other = (replace(SERVE, health=Health(target=f"host:{port}")) for port in (80, 81))
    second = after(first, check)
    assert (second.version, second.alike_since) == (5, 4)
    third = after(second, other)
    assert (third.version, third.alike_since) == (6, 4)
    assert after(third, other) == third
    for restarted in (
        after(third, check, restart=True),
        after(third, check, has_new_files=True),
        after(third, check, may_go_on=False),
        after(third, replace(check, user="web")),
        started(third, is_running=False, wall=30.0),
    ):
        assert (restarted.version, restarted.alike_since) == (7, 0)


def test_a_held_schedule_stays_held_and_counts_from_its_return() -> None:
    nightly = Program(task=SERVE, cron="0 3 * * *", zone="UTC", declared_wall=1.0)
    paused = held(nightly, is_held=True, wall=5.0)
    assert paused.is_paused
    flags = {"has_new_files": False, "restart": False}
    assert changed(paused, nightly, wall=6.0, **flags) == paused, "muster apply of the same file"
    assert held(paused, is_held=False, wall=9.0) == replace(nightly, declared_wall=9.0)
    with pytest.raises(UsageError, match="no schedule to hold"):
        held(Program(task=SERVE), is_held=True, wall=5.0)
    with pytest.raises(UsageError, match="no schedule to resume"):
        held(Program(task=SERVE), is_held=False, wall=5.0)


def test_only_a_new_schedule_counts_from_now() -> None:
    before = Program(task=SERVE, cron="0 3 * * *", zone="UTC", declared_wall=10.0)

    def after(**more: object) -> float:
        wanted = replace(before, declared_wall=0.0, **more)
        flags = {"has_new_files": False, "restart": False}
        return changed(before, wanted, wall=20.0, **flags).declared_wall

    assert after(retry=True) == 10.0
    assert after(cron="0 4 * * *") == 20.0
    assert after(everywhere=True) == 20.0, "the new copies have missed nothing"


def test_more_hosts_do_not_repeat_a_run_that_somebody_asked_for() -> None:
    before = Program(task=SERVE, cron="0 3 * * *", zone="UTC", asked_wall=10.0)
    for everywhere, asked_wall in ((False, 10.0), (True, 0.0)):
        wanted = replace(before, asked_wall=0.0, everywhere=everywhere)
        found = changed(before, wanted, has_new_files=False, restart=False, wall=20.0)
        assert found.asked_wall == asked_wall


def test_a_new_program_is_no_version_of_a_removed_one() -> None:
    """Instances of the removed one may still run, and hosts remember that they could not run it."""
    first = created(Program(task=SERVE), revision=10, wall=5.0)
    flags = {"has_new_files": False, "restart": True}
    later = changed(first, Program(task=SERVE), wall=6.0, **flags)  # stored at revision 12
    assert created(Program(task=SERVE), revision=13, wall=7.0).version > later.version


def test_a_start_does_what_is_missing() -> None:
    service = Program(task=SERVE, version=4)
    assert started(service, is_running=True, wall=9.0) == service
    assert started(service, is_running=False, wall=9.0).version == 5, "it had given up, or ended"
    stopped = replace(service, is_wanted=False)
    assert started(stopped, is_running=True, wall=9.0).is_wanted


def test_a_program_with_a_schedule_can_be_started_besides() -> None:
    nightly = Program(task=SERVE, cron="0 3 * * *", zone="UTC", version=4, declared_wall=1.0)
    now = started(nightly, is_running=False, wall=9.0)
    assert (now.asked_wall, now.version, now.declared_wall) == (9.0, 4, 1.0)
    again = started(replace(nightly, is_wanted=False), is_running=False, wall=9.0)
    assert (again.is_wanted, again.asked_wall, again.declared_wall) == (True, 9.0, 9.0)


def test_changes_are_named_as_the_fields_are() -> None:
    before = Program(task=SERVE)
    after = Program(task=replace(SERVE, user="www-data"), replicas=2, version=2)
    assert changes(before, after) == ["replicas", "user"]
    assert changes(before, before) == []


# --- data -----------------------------------------------------------------------------------------

WIKI = of("wiki", data="/srv/wiki/")


def test_a_directory_has_usual_rules_and_no_slash_at_its_end() -> None:
    program = complete(WIKI)
    assert (program.task.data, program.data) == ("/srv/wiki", DataRules())


def chosen(before: Program | None, use: str, *, has_data: bool = False) -> DataRules | None:
    wanted = complete(replace(WIKI, data=DataRules(use=use)))
    return with_choice(wanted, before, has_data=has_data, wall=9.0).data


def test_a_declaration_chooses_the_volume_of_the_first_start_only() -> None:
    """Somebody may apply the same file each night."""
    assert chosen(None, "n1") == DataRules(use="n1", use_wall=9.0)
    former = DataRules(use="n1", use_wall=5.0)
    before = replace(complete(WIKI), data=former)
    assert chosen(before, "n1") == chosen(before, "") == former
    assert chosen(before, "n2") == DataRules(use="n2", use_wall=9.0)
    assert chosen(before, "n2", has_data=True) == former


@pytest.mark.parametrize("directory", ["", "/srv/wikki"])
def test_a_program_that_has_data_keeps_its_directory(directory: str) -> None:
    before, wanted = complete(WIKI), complete(of("wiki", data=directory))
    assert with_choice(wanted, before, has_data=False, wall=9.0) == wanted
    with pytest.raises(UsageError, match="its data are in /srv/wiki"):
        with_choice(wanted, before, has_data=True, wall=9.0)


def test_each_program_has_a_directory_of_its_own() -> None:
    programs = {"wiki": complete(WIKI), "web": complete(of("web"))}
    for directory in ("/srv/wiki", "/srv/wiki/pages", "/srv"):
        with pytest.raises(UsageError, match="wiki has its data in /srv/wiki"):
            check_no_overlap("blog", {**programs, "blog": of("blog", data=directory)}, None)
    check_no_overlap("blog", {**programs, "blog": of("blog", data="/srv/wiki2")}, None)
    for name in programs:
        check_no_overlap(name, programs, None)


def test_a_unit_has_one_program() -> None:
    """Otherwise, `muster rm` of one would stop the other."""
    apache, wiki = (Program(task=Task(unit=unit)) for unit in ("apache2.service", "apache2"))
    with pytest.raises(UsageError, match=r"apache2\.service is already managed by apache"):
        check_no_overlap("wiki", {"apache": apache, "wiki": wiki}, None)
    check_no_overlap(
        "wiki", {"apache": apache, "wiki": wiki}, apache
    )  # an earlier release took both
    here, there = replace(apache, on=("a",)), replace(wiki, on=("b", "c"))
    check_no_overlap("wiki", {"apache": here, "wiki": there}, None)


@pytest.mark.parametrize("wanted", [Program(task=CART), Program(task=AGENT, everywhere=True)])
def test_agents_never_lose_sight_of_their_states(wanted: Program) -> None:
    how = {"has_new_files": False, "restart": False, "wall": 1.0}
    single = Program(task=AGENT)
    for before, after in ((single, wanted), (wanted, single)):
        with pytest.raises(UsageError, match=r"not find their states.*which deletes"):
            changed(before, after, **how)
    assert changed(single, replace(single, replicas=2), **how).replicas == 2


def with_volume(first: str, *more: str) -> Program:
    return complete(of("wiki", data=first, more_data=more))


def test_a_volume_gains_directories_only_at_its_end() -> None:
    before, grown = with_volume("/a", "/b", "/c"), with_volume("/a", "/b/", "/c", "/d")
    assert with_choice(grown, before, has_data=True, wall=9.0) == grown
    assert changes(before, grown) == ["data"]
    for volume in (("/a", "/b"), ("/b", "/a", "/c"), ("/a", "/c", "/b"), ("/a", "/d", "/b", "/c")):
        with pytest.raises(
            UsageError, match="its data are in /a, /b, /c: repeat --data /a --data /b"
        ):
            with_choice(with_volume(*volume), before, has_data=True, wall=9.0)


@pytest.mark.parametrize("volume", [("/srv/b",), ("/srv/c", "/srv/b/x"), ("/srv/c", "//srv/b")])
def test_no_directory_of_a_volume_meets_one_of_another_program(volume: tuple[str, ...]) -> None:
    programs = {"wiki": with_volume("/srv/a", "/srv/b"), "blog": with_volume(*volume)}
    with pytest.raises(UsageError, match="wiki has its data in /srv/b"):
        check_no_overlap("blog", programs, None)
