"""The rules for a group with `replicas`, and for the counts of its members (`programs.slots`)."""

from __future__ import annotations

from typing import Final

from muster_protocol.programs.records import Program, Task
from muster_protocol.programs.rules.broken import broken_if, first_broken, first_reason
from muster_protocol.programs.slots import count_of, is_replicated, is_single, serves_clients

NO_VOLUME: Final = (
    "`replicas` cannot share a volume: keep uploads in shared storage, such as S3 or NFS, and a "
    "database in a program of its own"
)


def why_no_replicas(program: Program) -> str:
    """Why a group cannot have its counts. These are those of `with_counts`."""
    task = program.task
    single = next((each for each in task.members if is_single(each) and each.replicas), None)
    if single is not None:
        key = "migration" if single.is_migration else "cron"
        reason = f"with `{key}`, it runs once in the cluster: leave out `replicas`"
        return f"member {task.members.index(single) + 1}: {reason}"
    if not is_replicated(program) or program.everywhere:
        return ""
    return first_broken(
        (task.data, NO_VOLUME),
        (task.address, "an `address` is on one host only: give `replicas` a `route` instead"),
        (
            task.may_overlap,
            'a cut-off instance could run a member twice: leave out when-alone = "keep"',
        ),
        broken_if(first_reason(_why_not_fewer(program, at) for at in range(len(task.members)))),
    )


def _why_not_fewer(program: Program, at: int) -> str:
    """Why a member cannot have fewer replicas than its group. A declaration has no dependencies,
    but a member is needed if it comes before a server, or if its end fails the group."""
    task = program.task
    member = task.members[at]
    count = count_of(program, member)
    if count < program.replicas and not member.name:
        return f"member {at + 1}: it runs in fewer instances than its group: give it a `name`"
    if member.once or member.schedule or serves_clients(program, member):
        return ""

    def needs_it(later: Task) -> bool:
        may_need = serves_clients(program, later) or not member.restarts_alone
        return may_need and count_of(program, later) > count

    later = zip(task.member_names[at + 1 :], task.members[at + 1 :], strict=True)
    name = next((name for name, each in later if needs_it(each)), "")
    return name and lacks_replicas(member.name, dependent=name)


def lacks_replicas(name: str, *, dependent: str) -> str:
    """The refusal of a dependency on a member that some hosts would lack."""
    return (
        f"{dependent} reaches only the members on its host, and starts after {name}, which has "
        f"fewer replicas: give {name} as many, or make it a program of its own"
    )
