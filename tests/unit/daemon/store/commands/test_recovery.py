"""`muster raft recover` on real directories: its questions, refusals, output and effects."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from muster.base.files import DiskFiles
from muster.base.identity import IDENTITY_NAME, load_or_create
from muster.base.records import encode_record
from muster.base.world import SystemEntropy
from muster.control.cli.context import Exit
from muster.runtime.executor import write_record
from muster.store.disaster_recovery import PEERS_NAME
from muster.store.disk.recovery import create_journal
from muster.store.disk.state_replacement import WITNESS_NAME
from muster.store.disk.superblock import Superblock, read_superblock, write_superblock
from muster.store.raft.engine import FIRST_ENTRY
from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.raft import Configuration, Voter
from muster_protocol.membership.peers import Peer, StoredPeers
from muster_protocol.store.raft.survivors import Survey
from muster_protocol.store.raft.witness import Promises, persist
from muster_protocol.types import Address
from testkit.commandline import Outcome, muster
from testkit.file_systems import public_directory

OLD = "b" * 32
NEW = "9" * 32
VOTERS = tuple(Voter(f"{n:032x}", f"{n:016x}") for n in (1, 2, 3))


def a_state(
    directory: Path,
    number: int,
    *,
    entries: int = 3,
    cluster: str = OLD,
    voters: tuple[Voter, ...] = VOTERS,
) -> str:
    """A stopped voter's directory."""
    files = DiskFiles(directory)
    load_or_create(files, SystemEntropy(), machine="")
    seat = voters[number - 1]
    block = Superblock(2, seat.node, cluster, seat.generation, b"k" * 16)
    journal = create_journal(files, block, Configuration(voters), FIRST_ENTRY)
    journal.setCurrentTerm(7, None)
    for index in range(2, 2 + entries):
        journal.add(b"\x01", index, 7)
    work = journal.begin_commit()
    assert work is not None
    work()
    journal.close()
    write_superblock(files, block)
    files.close()
    return str(directory)


def recover(state: str, *argv: str, stdin: bytes = b"", tty: bool = False) -> Outcome:
    return muster("raft", "recover", "--state-dir", state, *argv, stdin=stdin, stdin_tty=tty)


def exported(tmp_path: Path, number: int, **options: int) -> str:
    state = a_state(tmp_path / f"other{number}", number, **options)  # type: ignore[arg-type]
    path = tmp_path / f"web{number}.json"
    path.write_bytes(recover(state, "--inspect", "--json").stdout)
    return str(path)


def block_of(state: str) -> Superblock | None:
    files = DiskFiles(Path(state))
    try:
        return read_superblock(files)
    finally:
        files.close()


def test_inspect_reports_where_the_log_ends_and_changes_nothing(tmp_path: Path) -> None:
    state = a_state(tmp_path / "state", 1)
    before = {path.name: path.read_bytes() for path in Path(state).iterdir()}
    outcome = recover(state, "--inspect", "--json")
    assert outcome.code == Exit.OK
    survey = msgspec.json.decode(outcome.stdout, type=Survey)
    assert (survey.last_term, survey.last_index, survey.cluster) == (7, 4, OLD)
    assert "the log ends at 7/4" in recover(state, "--inspect").out
    assert {path.name: path.read_bytes() for path in Path(state).iterdir()} == before


def test_survivors_are_ranked_and_the_loss_is_reported(tmp_path: Path) -> None:
    one = exported(tmp_path, 1, entries=3)
    outcome = muster("raft", "recover", "--inspect", one)
    assert outcome.code == Exit.OK
    assert "1 of 3 voters survive; a majority is 2" in outcome.out
    assert "MAY BE LOST: writes that only the 2 missing voters had stored" in outcome.out
    assert "shut out: 00000000, 00000000 (dead, or without a survey)" in outcome.out
    same = exported(tmp_path, 3, entries=3)
    assert (
        "have the most data: the log ends at 7/4"
        in muster("raft", "recover", "--inspect", one, same).out
    )
    two = exported(tmp_path, 2, entries=5)
    ranking = muster("raft", "recover", "--inspect", one, two, "--json").json
    assert (ranking["best"], ranking["has_quorum"]) == (VOTERS[1].node, True)
    assert ranking["missing"] == [VOTERS[2].node]


def survey_of_witness(tmp_path: Path, index: int) -> str:
    """What --inspect says at the third voter, a witness that was asked up to 7/`index`."""
    state = tmp_path / f"witness{index}"
    state.mkdir()
    (state / IDENTITY_NAME).write_bytes(b"")
    promises = Promises(1, VOTERS[2].node, OLD, VOTERS[2].generation, 9, "", 7, index)
    record = encode_record(1, persist(promises).data)
    (state / WITNESS_NAME).write_bytes(record)
    outcome = recover(str(state), "--inspect", "--json")
    assert outcome.code == Exit.OK, outcome.stderr
    assert f"a witness; it knows of writes up to 7/{index}" in recover(str(state), "--inspect").out
    assert "a witness, which has no data" in recover(str(state), "--yes", "--as-of", "7/4").stderr
    path = tmp_path / f"witness{index}.json"
    path.write_bytes(outcome.stdout)
    return str(path)


def test_a_witness_says_what_is_lost(tmp_path: Path) -> None:
    one = Path(exported(tmp_path, 1, entries=3))
    survey = msgspec.json.decode(one.read_bytes(), type=Survey)
    mine = msgspec.structs.replace(survey, witness=VOTERS[2].node)
    one.write_bytes(b"\xef\xbb\xbf" + msgspec.json.encode(mine))  # as some editors save it
    outcome = muster("raft", "recover", "--inspect", str(one))
    assert "may know of later writes: run --inspect there, too" in outcome.out
    beyond = muster("raft", "recover", "--inspect", str(one), survey_of_witness(tmp_path, 6))
    assert "the witness knows of writes up to 7/6" in beyond.out
    assert "MAY BE LOST: the writes after that, up to 7/6" in beyond.out
    ranking = muster("raft", "recover", "--inspect", "--json", str(one),
                     survey_of_witness(tmp_path, 4)).json  # fmt: skip
    assert (ranking["has_quorum"], ranking["may_lose_acknowledged"]) == (True, False)


def test_a_person_types_the_clusters_id_and_it_is_done(tmp_path: Path) -> None:
    state = a_state(tmp_path / "state", 1)
    done = recover(state, stdin=OLD[:8].encode() + b"\n", tty=True)
    assert done.code == Exit.OK, done.stderr
    block = block_of(state)
    assert block is not None
    assert block.cluster != OLD
    assert f"muster raft recover --rejoin {block.cluster}" in done.out
    assert "MAY BE LOST" in done.out


@pytest.mark.parametrize("answer", [b"", b"y\n", b"yes\n", NEW[:8].encode()])
def test_anything_else_changes_nothing(tmp_path: Path, answer: bytes) -> None:
    state = a_state(tmp_path / "state", 1)
    outcome = recover(state, stdin=answer, tty=True)
    assert outcome.code == Exit.FAILED
    assert "nothing changed" in outcome.stderr
    block = block_of(state)
    assert block is not None
    assert block.cluster == OLD


def test_a_script_says_as_of_when_it_means_it(tmp_path: Path) -> None:
    state = a_state(tmp_path / "state", 1)
    blind = recover(state, "--yes")
    assert (blind.code, "--as-of" in blind.stderr) == (Exit.USAGE, True)
    assert recover(state).code == Exit.USAGE
    assert recover(state, "--json").code == Exit.USAGE
    other = recover(state, "--yes", "--as-of", "7/5")
    assert other.code == Exit.CONFLICT
    assert "ends at 7/4, not at 7/5; nothing changed" in other.stderr
    done = recover(state, "--yes", "--as-of", "7/4", "--json")
    assert done.code == Exit.OK
    assert (done.json["was"], done.json["last_index"]) == (OLD, 4)
    assert done.json["fenced"] == [voter.node for voter in VOTERS[1:]]
    block = block_of(state)
    assert block is not None
    assert block.cluster == done.json["cluster"]


def test_only_the_one_with_most_is_recovered(tmp_path: Path) -> None:
    """Of five voters two are left; this one is behind."""
    state = a_state(tmp_path / "state", 1, entries=3)
    survey = msgspec.json.decode(recover(state, "--inspect", "--json").stdout, type=Survey)
    seats = (*survey.voters, *(Voter(f"{n:032x}", f"{n:016x}") for n in (4, 5)))
    ahead = msgspec.structs.replace(
        survey, name="web2", node=seats[1].node, generation=seats[1].generation, last_index=9,
        voters=seats,
    )  # fmt: skip
    path = tmp_path / "web2.json"
    path.write_bytes(msgspec.json.encode(ahead))
    outcome = recover(state, "--yes", "--as-of", "7/4", str(path))
    assert outcome.code == Exit.CONFLICT
    assert "web2 has more of the log than this node" in outcome.stderr


def test_survivors_that_are_a_majority_are_refused(tmp_path: Path) -> None:
    state = a_state(tmp_path / "state", 1)
    outcome = recover(state, "--yes", "--as-of", "7/4", exported(tmp_path, 2, entries=1))
    assert outcome.code == Exit.CONFLICT
    assert "2 of 3 voters survive, which is a majority" in outcome.stderr


def test_what_is_no_survey_is_reported_in_one_line(tmp_path: Path) -> None:
    state = a_state(tmp_path / "state", 1)
    for content in (b"", b"{}", b"[]", b'{"schema":"muster.status/1"}'):
        path = tmp_path / "wrong.json"
        path.write_bytes(content)
        outcome = recover(state, "--yes", "--as-of", "7/4", str(path))
        assert outcome.code == Exit.USAGE
        assert "is not a survey of a node" in outcome.stderr
        assert len(outcome.stderr.splitlines()) <= 2
    missing = recover(state, "--yes", "--as-of", "7/4", str(tmp_path / "none.json"))
    assert missing.code == Exit.NOT_FOUND


def test_surveys_of_two_clusters_are_refused(tmp_path: Path) -> None:
    state = a_state(tmp_path / "state", 1)
    foreign = a_state(tmp_path / "foreign", 2, cluster=NEW)
    path = tmp_path / "web2.json"
    path.write_bytes(recover(foreign, "--inspect", "--json").stdout)
    outcome = recover(state, "--yes", "--as-of", "7/4", str(path))
    assert outcome.code == Exit.USAGE
    assert "2 clusters" in outcome.stderr


def test_a_directory_in_use_is_left_alone(tmp_path: Path) -> None:
    state = a_state(tmp_path / "state", 1)
    files = DiskFiles(Path(state))
    try:
        for argv in (("--inspect",), ("--rejoin", NEW, "--yes"), ("--yes", "--as-of", "7/4")):
            outcome = recover(state, *argv)
            assert outcome.code == Exit.FAILED
            assert "is in use: stop this node's daemon first" in outcome.stderr
    finally:
        files.close()


def test_a_directory_without_a_node_or_without_a_seat(tmp_path: Path) -> None:
    for argv in (("--inspect",), ("--rejoin", NEW, "--yes")):
        outcome = recover(str(tmp_path / "none"), *argv)
        assert outcome.code == Exit.NOT_FOUND
        assert "no node's state" in outcome.stderr
    assert not (tmp_path / "none").exists()
    files = DiskFiles(tmp_path / "member")
    load_or_create(files, SystemEntropy(), machine="")
    files.close()
    outcome = recover(str(tmp_path / "member"), "--inspect")
    assert outcome.code == Exit.NOT_FOUND
    assert "not a voter" in outcome.stderr


def test_damage_is_named_and_left_as_it_is(tmp_path: Path) -> None:
    state = a_state(tmp_path / "state", 1)
    superblock = Path(state) / "superblock"
    data = bytearray(superblock.read_bytes())
    data[20] ^= 1
    superblock.write_bytes(data)
    outcome = recover(state, "--yes", "--as-of", "7/4")
    assert outcome.code == Exit.FAILED
    assert "superblock" in outcome.stderr
    assert superblock.read_bytes() == bytes(data)


def test_who_rejoins_is_asked_and_gives_up_its_seat(tmp_path: Path) -> None:
    state = a_state(tmp_path / "state", 2)
    assert recover(state, "--rejoin", NEW).code == Exit.USAGE
    assert recover(state, "--rejoin", NEW, stdin=b"\n", tty=True).code == Exit.FAILED
    assert block_of(state) is not None
    own = recover(state, "--rejoin", OLD, "--yes")
    assert own.code == Exit.CONFLICT
    assert "still belongs to cluster bbbbbbbb" in own.stderr
    done = recover(state, "--rejoin", NEW, stdin=b"y\n", tty=True)
    assert done.code == Exit.OK, done.stderr
    assert block_of(state) is None
    assert (Path(state) / "cluster").read_text() == NEW
    assert recover(state, "--rejoin", NEW, "--yes").code == Exit.OK, "it may be said again"


@pytest.mark.parametrize(
    "argv",
    [
        ("--rejoin", "short"),
        ("--rejoin", NEW, "--inspect"),
        ("--rejoin", NEW, "--as-of", "7/4"),
        ("--rejoin", NEW, "file.json"),
        ("--yes", "--as-of", "7"),
        ("--yes", "--as-of", "7/x"),
        ("--config", "/nowhere/muster.toml", "--nonsense"),
    ],
)
def test_a_wrong_command_line_is_usage(tmp_path: Path, argv: tuple[str, ...]) -> None:
    state = a_state(tmp_path / "state", 1)
    assert recover(state, *argv).code == Exit.USAGE


def test_the_directory_is_the_configured_one_and_the_name_too(tmp_path: Path) -> None:
    state = a_state(tmp_path / "state", 1)
    config = tmp_path / "muster.toml"
    config.write_text(f'[node]\nname = "web1"\nstate_dir = "{state}"\n')
    outcome = muster("raft", "recover", "--inspect", "--json", "--config", str(config))
    assert outcome.json["name"] == "web1"


def test_what_is_made_belongs_to_the_directorys_owner() -> None:
    """For root too: the daemon runs as another user."""
    with public_directory() as parent:
        state = a_state(Path(parent) / "state", 1)
        if os.geteuid() == 0:
            for path in [Path(state), *Path(state).iterdir()]:
                os.chown(path, 65534, 65534)
        owner = Path(state).stat().st_uid
        assert recover(state, "--yes", "--as-of", "7/4").code == Exit.OK
        assert {path.stat().st_uid for path in Path(state).iterdir()} == {owner}
    assert os.geteuid() == os.getuid()


# --- muster partition resolve ---------------------------------------------------------------------


@pytest.fixture
def listener() -> Iterator[socket.socket]:
    """The daemon of web2, as far as `resolve` looks at it."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server


def half(tmp_path: Path, web2: socket.socket, voters: tuple[Voter, ...] = VOTERS[:2]) -> str:
    """The state of web1, one of these voters. All others are at the address of web2."""
    state = a_state(tmp_path / "state", 1, voters=voters)
    files = DiskFiles(Path(state))
    address = Address(*web2.getsockname())
    peers = [Peer(each.node, address, f"web{n}") for n, each in enumerate(voters[1:], start=2)]
    write_record(files, PEERS_NAME, encode(StoredPeers(1, tuple(peers))))
    files.close()
    return state


def resolve(state: str, *argv: str, said: bytes | None = None) -> Outcome:
    words = ("partition", "resolve", "--state-dir", state, *argv)
    return muster(*words, stdin=said or b"", stdin_tty=said is not None)


@pytest.mark.parametrize("answer", [b"web2\n", None])
def test_half_of_the_voters_goes_on_once_the_other_half_is_off(
    tmp_path: Path, listener: socket.socket, answer: bytes | None
) -> None:
    state = half(tmp_path, listener)
    off = ("--off", "web2") if answer is None else ()
    items = resolve(state, "--keep", "web1", *off, said=answer)
    assert items.code == Exit.CONFLICT
    assert "web2 answers at 127.0.0.1" in items.stderr
    listener.close()
    assert resolve(state, "--keep", "web1").code == Exit.USAGE, "nobody has said that it is off"
    assert resolve(state, "--keep", "web1", said=b"yes\n").code == Exit.FAILED
    assert resolve(state, "--keep", "web1", "--off", "web3").code == Exit.FAILED
    block = block_of(state)
    assert block is not None
    assert block.cluster == OLD
    done = resolve(state, "--keep", "web1", *off, said=answer)
    assert done.code == Exit.OK, done.stderr
    assert "muster raft recover --rejoin" in done.out
    block = block_of(state)
    assert block is not None
    assert block.cluster != OLD


def test_only_half_of_the_voters_can_be_kept(tmp_path: Path, listener: socket.socket) -> None:
    state = half(tmp_path, listener)
    items = resolve(state, "--keep", "web1,web2", "--off", "web2")
    assert (items.code, "what web2 has is not known" in items.stderr) == (Exit.CONFLICT, True)
    one_of_three = a_state(tmp_path / "three", 1)
    items = resolve(one_of_three, "--keep", "web1", "--off", "web2,web3")
    assert items.code == Exit.CONFLICT
    assert "1 of 3 voters may lack acknowledged writes" in items.stderr


@pytest.mark.parametrize(
    ("keep", "off", "why"),
    [
        ("web2,web3", "web4", "--keep does not name this host"),
        ("web1,web3", "web4", "--keep does not name web2"),
        ("web1,web2,web9", "web3,web4", "there is no other host web1, web9"),
        ("web1,web2", "web3", "you have not said that web4 is off"),
        ("web1,web2", "web3,web4,web9", "web9 is not in the other half"),
    ],
)
def test_a_wrong_list_of_hosts_is_explained(
    tmp_path: Path, listener: socket.socket, keep: str, off: str, why: str
) -> None:
    voters = (*VOTERS, Voter(f"{4:032x}", f"{4:016x}"))
    state = half(tmp_path, listener, voters)
    web2 = a_state(tmp_path / "web2", 2, voters=voters)
    listener.close()
    survey = tmp_path / "web2.json"
    survey.write_bytes(recover(web2, "--inspect", "--json").stdout)
    items = resolve(state, "--keep", keep, "--off", off, str(survey))
    assert f"{why}; nothing changed" in items.stderr
    assert items.code in (Exit.CONFLICT, Exit.FAILED)


def test_help_leads_with_examples() -> None:
    outcome = muster("raft", "recover", "--help")
    assert outcome.code == Exit.OK
    assert "muster raft recover --inspect --json > web1.json" in outcome.out
    assert "Exit codes: 0 done" in outcome.out


@pytest.mark.parametrize("command", [("store", "check"), ("raft", "recover", "--inspect")])
def test_where_the_state_is_does_not_depend_on_a_secret(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: tuple[str, ...]
) -> None:
    """Encrypted, it is systemd's alone to read; and these are for when nothing runs any more."""
    config = tmp_path / "muster.toml"
    config.write_text('[node]\nbind = "10.0.0.1"\n[cluster]\njoin = ["10.0.0.2"]\n')
    monkeypatch.setattr("muster.base.config.paths.SYSTEM_CONFIG", str(config))
    monkeypatch.setattr("muster.base.config.paths.SYSTEM_SECRET", str(tmp_path / "none"))
    monkeypatch.setattr("muster.base.config.paths.SYSTEM_STATE", str(tmp_path))
    outcome = muster(*command, environ={})
    assert outcome.code == 5
    assert "this directory holds no node's state" in outcome.stderr
