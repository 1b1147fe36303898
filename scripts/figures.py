"""Fill the published tables from benchmarks/results.json. `make docs` runs this.

A page marks the place of each with `<!-- figures: NAME -->` and `<!-- end -->`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from testkit.recording import RESULTS, Record, read

Records = Mapping[str, Record]

ROOT: Final = Path(__file__).resolve().parents[1]
PAGES: Final = (
    "README.md",
    "docs/trust/benchmarks.md",
    "docs/internals/run-the-benchmarks.md",
    "docs/trust/comparison.md",
)
MARKED: Final = re.compile(r"(<!-- figures: ([\w-]+) -->\n).*?(<!-- end -->)", re.DOTALL)

NAMES: Final = {"ray": "Ray", "celery": "Celery", "dramatiq": "Dramatiq", "postgres": "PostgreSQL"}
TITLES: Final = {
    "programs": {
        "killed": "three hosts, a follower dies",
        "leader": "three hosts, the leader dies",
        "cut": "three hosts, a follower is isolated",
        "drain": "three hosts, one is drained",
    },
    "thirty": {
        "deployed": "the first deployment",
        "healed": "the end of a partition",
        "killed": "{nodes} hosts with {programs} programs, the leader dies",
    },
    "crowd": {"killed": "{agents} agents on three overloaded hosts, one host dies"},
    "data": {"moves": "planned move, {mib} MiB of data", "killed": "power cut, {mib} MiB of data"},
    "etcd": {"64 B, 1/3": "writes, one client", "64 B, 256/3": "writes, 256 clients"},
    "calls": {
        "call": "agent calls, one caller",
        "read": "read-only agent calls, one caller",
        "64/1000": "agent calls, 64 callers and 1,000 agents",
        "512/1000": "agent calls, 512 callers and 1,000 agents",
    },
    "jobs": {
        "latency": "jobs, one at a time",
        "eight": "jobs, eight producers and eight consumers",
        "put_all": "jobs, `put_all` and one consumer",
    },
    "arrays": {
        "echo/1": "round trips of a 1 MB array",
        "echo/50": "round trips of a 50 MB array",
        "send/50": "arguments of 50 MB",
        "local/50": "arguments of 50 MB, on one host",
    },
    "routes": {
        "GET, 20 bytes": "GET requests for 20 bytes",
        "GET, 30 kB": "GET requests for 30 kB",
        "POST, 1 kB": "POST requests with 1 kB",
    },
}
"""The cases of each benchmark. Any other recorded case is shown under its own name."""

LARGE_VOLUME: Final = {
    ("pause", "ms"): "pause for a snapshot, ms",
    ("pause", "interval_s"): "time between replicated snapshots, s",
    ("move", "seconds"): "outage of a planned move, s",
    ("first copy", "seconds"): "first copy with its verification, s",
    ("first copy", "mib"): "first copy, MiB",
    ("failback", "mib"): "failback, MiB",
}
"""The rows of that table, by case and figure."""

PGBENCH: Final = {
    ("pgbench", "plain_rate"): "plain disk, transactions a second",
    ("pgbench", "ratio"): "÷ plain disk, with a replica on the same machine",
    ("pgbench alone", "ratio"): "÷ plain disk, without a replica or snapshots",
    ("pgbench async", "ratio"): "÷ plain disk, with a replica and `synchronous_commit = off`",
}
PGBENCH_MODES: Final = {
    "default": "default",
    "treelog": "`--data-treelog`",
    "nocow": "also `--data-nocow`",
}

TAKEOVER_SIDES: Final = {
    "default": "muster, default",
    "fast": "muster, fast failover",
    "keepalived": "keepalived, default",
}
TAKEOVER_FIGURES: Final = {
    "address_s": "the address answers",
    "command_s": "the command runs",
    "agent_s": "the agent answers",
}

HEADLINES: Final = ("64 B, 1/3", "64 B, 256/3", "call", "512/1000", "eight")
HOST_FAILURES: Final = ("killed", "leader", "cut")


class Times(NamedTuple):
    condition: str
    seconds: Sequence[float]


def number(value: float) -> str:
    """A whole number from 100, one decimal from 1, and two significant digits below."""
    if value >= 100:
        return f"{value:,.0f}"
    return f"{value:.1f}" if value >= 1 else f"{value:#.2g}"


def counted(values: Sequence[float]) -> str:
    return "1 run" if len(values) == 1 else f"{len(values)} runs"


def with_range(values: Sequence[float] | None) -> str:
    if not values:
        return "not measured"
    extremes = f" ({number(min(values))} to {number(max(values))})" if len(values) > 1 else ""
    return number(median(values)) + extremes


def ratio(ours: Sequence[float], theirs: Sequence[float]) -> str:
    """The median and range of the ratios within each round. A failure can cut the last round."""
    ratios = sorted(a / b for a, b in zip(ours, theirs, strict=False))
    low, middle, high = (
        f"{each:.2f}" if each >= 0.1 else number(each)
        for each in (ratios[0], median(ratios), ratios[-1])
    )
    return f"{'about equal' if float(low) <= 1 <= float(high) else middle} ({low} to {high})"


def table(head: str, rows: Iterable[Sequence[object]]) -> str:
    lines = [[head], ["---"] * len(head.split("|")), *rows]
    return "\n".join(f"| {' | '.join(map(str, line))} |" for line in lines)


def title(records: Records, name: str, case: str) -> str:
    return TITLES[name].get(case, case).format_map(records[name].options)


def spread(seconds: Sequence[float]) -> list[object]:
    return [len(seconds), f"{number(median(seconds))} s", f"{number(max(seconds))} s"]


def recoveries(
    records: Records, names: Sequence[str], cases: Sequence[str], side: str = "muster"
) -> list[Times]:
    return [
        Times(title(records, name, case), records[name].samples[case][side]["recovery_s"])
        for name in names
        for case in cases
        if case in records[name].samples
    ]


def restarts(records: Records) -> list[Times]:
    """All recorded restarts after the failure of a host. The ordinary case is the first."""
    return recoveries(records, ("programs", "thirty", "crowd"), HOST_FAILURES)


def median_and_worst(kind: Sequence[Times]) -> list[str]:
    """The median of the first condition, and the longest time of all conditions."""
    worst = max(kind, key=lambda each: max(each.seconds))
    return [
        f"{number(pick(each.seconds))} s ({each.condition}; {counted(each.seconds)})"
        for pick, each in ((median, kind[0]), (max, worst))
    ]


def outages(records: Records) -> str:
    pauses = records["failover"].samples["killed"]["muster"]["recovery_s"]
    postgres = recoveries(records, ["data"], [*HOST_FAILURES, "power"], "postgres")
    kinds = {
        "programs run again after a host fails": restarts(records),
        'the same with `failover = "fast"`': [
            Times(f"{what}, three hosts, any one dies", takeovers(records)["fast", sample])
            for what, sample in (("a command", "command_s"), ("an agent", "agent_s"))
        ],
        "PostgreSQL on a volume serves again, without its latest commits": postgres,
        "writes resume after the leader's process is killed": [Times("three hosts", pauses)],
    }
    rows = [[what, *median_and_worst(kind)] for what, kind in kinds.items()]
    rows.insert(2, database_outage())
    return table("time until | median | worst recorded", rows)


def database_outage() -> list[str]:
    """The row for `muster postgres`. It is no benchmark, so only the manual has its mean."""
    text = (ROOT / "docs/trust/benchmarks.md").read_text(encoding="utf-8")
    row = r"(?m)^\| seconds without commits, (\d+) power cuts \| [\d.]+ \| ([\d.]+) \|"
    ((cuts, mean),) = re.findall(row, text)
    what = "PostgreSQL that muster manages accepts commits again, and has lost none"
    return [what, f"{mean} s (mean of {cuts} power cuts)", "-"]


def programs(records: Records) -> str:
    found = restarts(records) + recoveries(records, ["programs"], ["drain"])
    rows = ([each.condition, *spread(each.seconds)] for each in found)
    return table("condition | runs | median | worst", rows)


def crowd(records: Records) -> str:
    samples = records["crowd"].samples
    agents = records["crowd"].options["agents"]
    rows = [
        [f"CPU time to start {count} agents{release}", *spread(got["cpu_s"])]
        for case, count in (("start a tenth", agents // 10), ("start", agents))
        for side, got in sorted(samples[case].items(), reverse=True)
        for release in ["" if side == "muster" else ", release 0.4.0"]
    ]
    quiet = samples["killed, quiet"]["muster"]
    what = f"{median(quiet['moved']):.0f} agents run again, from the end of their host's lease"
    return table(
        "many agents | runs | median | worst", [*rows, [what, *spread(quiet["after_lease_s"])]]
    )


def takeovers(records: Records) -> dict[tuple[str, str], list[float]]:
    """The times after a power cut of the leader or a follower, by side and figure."""
    series: dict[tuple[str, str], list[float]] = {}
    for sides in records["takeover"].samples.values():
        for side, figures in sides.items():
            for figure, seconds in figures.items():
                series.setdefault((side, figure), []).extend(seconds)
    return series


def takeover(records: Records) -> str:
    series = takeovers(records)
    rows = (
        [side_title, what, *spread(seconds), sum(each <= 3.0 for each in seconds)]
        for side, side_title in TAKEOVER_SIDES.items()
        for figure, what in TAKEOVER_FIGURES.items()
        if (seconds := series.get((side, figure)))
    )
    return table("system | time until | runs | median | worst | runs within 3 s", rows)


def leases(records: Records) -> str:
    rows = []
    for setting, sides in records["leases"].samples.items():
        row = [TAKEOVER_SIDES[setting]]
        for figure in ("cpu", "memory_mib"):
            ours = sides["muster"][figure]
            row += number(median(ours)), ratio(ours, sides["0.5.0"][figure])
        rows.append(row)
    return table("idle host | CPU, % of a core | ÷ 0.5.0 (range) | MiB | ÷ 0.5.0 (range)", rows)


def leader(records: Records) -> str:
    sides = records["failover"].samples["killed"]
    rows = ([side, *spread(got["recovery_s"])] for side, got in sides.items())
    return table("system | runs | median pause | worst", rows)


def volumes(records: Records) -> str:
    rows = (
        [
            f"{NAMES.get(side, side)}, {title(records, 'data', case)}",
            *spread(got["recovery_s"]),
            f"{median(got['missing']):g} ({max(got['missing']):g})",
        ]
        for case, sides in records["data"].samples.items()
        for side, got in sides.items()
    )
    return table("event | runs | median outage | worst | lost writes, median (worst)", rows)


def large_volume(records: Records) -> str:
    files = records["large_volume"].options["files"]
    return table(f"{files:,} files | median (range)", by_mode(records, LARGE_VOLUME, ["default"]))


def pgbench(records: Records) -> str:
    head = " | ".join(["pgbench, median (range)", *PGBENCH_MODES.values()])
    return table(head, by_mode(records, PGBENCH, list(PGBENCH_MODES)))


def by_mode(
    records: Records, rows: dict[tuple[str, str], str], modes: Sequence[str]
) -> list[list[str]]:
    samples = records["large_volume"].samples
    return [
        [what, *(with_range(samples.get(case, {}).get(mode, {}).get(figure)) for mode in modes)]
        for (case, figure), what in rows.items()
    ]


def increments(records: Records) -> str:
    rows = [
        [
            number(int(case.removeprefix("increment/"))),
            *(with_range(sides[side]["seconds"]) for side in ("muster", "rsync")),
            ratio(sides["muster"]["seconds"], sides["rsync"]["seconds"]),
            with_range(sides["muster"].get("mib")),
        ]
        for case, sides in records.get("large_volume", Record()).samples.items()
        if case.startswith("increment/")
    ]
    head = "files | muster, s | rsync, s | muster ÷ rsync | muster's memory, MiB"
    return table(head, rows) if rows else "No run is recorded."


def rates(records: Records, *names: str, only: Sequence[str] = ()) -> str:
    rows = []
    for name in names:
        figure = "puts_per_s" if name == "etcd" else "rate"
        for case, sides in records[name].samples.items():
            if only and case not in only:
                continue
            for peer in sorted(sides.keys() - {"muster"}):
                ours = sides["muster"][figure]
                theirs = sides[peer][figure]
                rows.append([
                    title(records, name, case), number(median(ours)),
                    f"{NAMES.get(peer, peer)}: {number(median(theirs))}", ratio(ours, theirs),
                    f"{min(len(ours), len(theirs))} of {records[name].options['seconds']:g} s",
                ])  # fmt: skip
    return table("per second | muster | other system | muster ÷ other (range) | rounds", rows)


def blobs(records: Records) -> str:
    figures = records["blobs"].samples["echo"]["muster"]
    rows = {
        "seconds": "time of the call, s",
        "growth_mib": "largest growth of a daemon, MiB",
        "put_max_ms": "slowest write to the store, ms",
    }
    head = f"{records['blobs'].options['mib']:,} MiB there and back | median (range)"
    return table(head, [[what, with_range(figures[name])] for name, what in rows.items()])


def inference(records: Records) -> str:
    samples = records["inference"].samples
    batched = samples["batch"]["muster"]["rate"]
    others = {
        "muster, without batching": samples["single"]["muster"]["rate"],
        "Ray Serve, with batching": samples["batch"]["ray"]["rate"],
    }
    rows = [[side, with_range(rate), ratio(batched, rate)] for side, rate in others.items()]
    head = "32 callers | texts a second (range) | muster with batching ÷ this (range)"
    return table(head, [["muster, with batching", with_range(batched), ""], *rows])


def waiting_calls(records: Records) -> str:
    rows = []
    for case, what in (("threads", "the model"), ("slow", "a call of 0.25 s")):
        got = records["inference"].samples[case]["muster"]
        times = with_range(got["latency_ms"]), with_range(got["max_ms"])
        rows.append([what, *times, ratio(got["max_ms"], got["latency_ms"])])
    return table("16 threads | median call, ms | longest call, ms | longest ÷ median", rows)


def grid_search(records: Records) -> str:
    rows = []
    for case, sides in records["gridsearch"].samples.items():
        ours, theirs = (
            [ms / 1000 for ms in sides[side]["latency_ms"]] for side in ("muster", "joblib")
        )
        rows.append([case, number(median(ours)), number(median(theirs)), ratio(ours, theirs)])
    return table("candidates | pool, s | joblib's default, s | pool ÷ joblib (range)", rows)


def route_changes(records: Records) -> str:
    changes = records["routes"].samples["changes"]
    rows = ([change, *spread(got["seconds"])] for change, got in changes.items())
    return table("change of a route | runs | median | worst", rows)


def medians(first: str, rows: Mapping[str, Mapping[str, list[float]]], **columns: str) -> str:
    """A table of medians. `columns`: the heading of each figure."""
    lines = []
    for name, got in rows.items():
        cells = [number(median(got[each])) if each in got else "" for each in columns]
        lines.append([name, max(map(len, got.values())), *cells])
    return table(" | ".join([first, "runs", *columns.values()]), lines)


def latencies(records: Records) -> str:
    rows = {
        f"{side}: {title(records, 'etcd', case)}": got
        for case, sides in records["etcd"].samples.items()
        for side, got in sorted(sides.items(), reverse=True)
        if case != "disk"
    }
    sync_ms = number(median(records["etcd"].samples["disk"]["muster"]["sync_ms"]))
    shown = medians("latency", rows, p50_ms="median, ms", p99_ms="99th percentile, ms")
    return f"{shown}\n\nOne sync of the disk took {sync_ms} ms."


def thirty(records: Records) -> str:
    samples = records["thirty"].samples
    return medians(
        "event", {title(records, "thirty", case): samples[case]["muster"] for case in samples},
        recovery_s="programs run, s", answering_s="agents answer, s", healthy_s="healthy, s",
        connections="connections", leader_cpu="leader's CPU, %", total_cpu="total CPU, %",
    )  # fmt: skip


def idle(records: Records) -> str:
    sides = records["idle"].samples["idle"]
    return medians("idle daemon", sides, cpu="CPU, % of a core", rss_mib="memory, MiB")


def command(name: str, record: Record) -> str:
    words = []
    for option, value in record.options.items():
        if value is True:
            words.append(f"--{option}")
        elif value is not None and value is not False:
            words += [f"--{option}", *map(str, value if isinstance(value, list) else [value])]
    return f'`make bench NAME={name} ARGS="{" ".join(words)}"`'


def commands(records: Records) -> str:
    rows = (
        [command(name, each), each.busy_cores, " ".join("; ".join(each.failures).split()) or "none"]
        for name, each in records.items()
    )
    return table("command | busy cores before the start | failures", rows)


def conditions(records: Records) -> str:
    runs = records.values()
    facts = {
        "Machine": {each.machine for each in runs},
        "Date": {each.date for each in runs},
        "Versions, as the programs report them": {
            part
            for each in runs
            for name, version in each.versions.items()
            for part in f"{NAMES.get(name, name)} {version}".split(", ")
        },
        "Failed benchmarks": {name for name in records if records[name].failures} or {"none"},
    }
    return "\n".join(f"- {what}: {'; '.join(sorted(found))}." for what, found in facts.items())


BLOCKS: Final[Mapping[str, Callable[[Records], str]]] = {
    **{
        each.__name__: each
        for each in (
            outages,
            programs,
            crowd,
            takeover,
            leases,
            leader,
            volumes,
            large_volume,
            pgbench,
            increments,
            route_changes,
            latencies,
            thirty,
            idle,
            commands,
            conditions,
        )
    },
    "routes": lambda records: rates(records, "routes", only=list(TITLES["routes"])),
    "writes": lambda records: rates(records, "etcd"),
    "calls": lambda records: rates(records, "calls"),
    "arrays": lambda records: rates(records, "arrays"),
    "blobs": blobs,
    "gridsearch": grid_search,
    "inference": inference,
    "waiting-calls": waiting_calls,
    "jobs": lambda records: rates(records, "jobs"),
    "python": lambda records: rates(records, "calls", "arrays", "jobs"),
    "headlines": lambda records: rates(records, "etcd", "calls", "jobs", only=HEADLINES),
}


def filled(page: str, records: Records) -> str:
    return MARKED.sub(lambda mark: f"{mark[1]}\n{BLOCKS[mark[2]](records)}\n\n{mark[3]}", page)


def main() -> None:
    records = read(RESULTS)
    for page in PAGES:
        path = ROOT / page
        try:
            text = filled(path.read_text(encoding="utf-8"), records)
        except KeyError as missing:
            failed = ", ".join(name for name in records if records[name].failures) or "none"
            raise SystemExit(
                f"{page} needs {missing}, which is not recorded (failed benchmarks: {failed})"
            ) from None
        path.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
