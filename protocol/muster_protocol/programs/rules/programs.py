"""The rules for a whole program: what it runs, where, and when."""

from __future__ import annotations

from typing import Final

from muster_protocol.access.rights import GRANTS_MAX, rights_of
from muster_protocol.errors import UsageError
from muster_protocol.programs.records import (
    GPU,
    GPUS_MAX,
    INGRESS_COMMAND,
    Program,
    Task,
    record_bytes,
)
from muster_protocol.programs.rules.artifacts import why_no_artifacts
from muster_protocol.programs.rules.broken import broken_if, first_broken
from muster_protocol.programs.rules.groups import why_member_only, why_no_group, why_no_owner
from muster_protocol.programs.rules.overlap import why_no_overlap
from muster_protocol.programs.rules.replicas import why_no_replicas
from muster_protocol.programs.rules.routes import why_no_routes
from muster_protocol.programs.rules.storage import why_no_storage
from muster_protocol.programs.rules.tasks import why_no_task
from muster_protocol.programs.schedule import why_no_step
from muster_protocol.programs.targets import why_no_targets
from muster_protocol.programs.workloads import has_own_process, is_group, is_host_process

DECLARATION_BYTES_MAX: Final = 64 * 1024
"""The size of a declaration with its secret files. A host gets those of all its instances in one
frame, which holds 4 MiB."""

AGENT_AS_JOB: Final = (
    "an agent runs all the time: plan its actions instead, or send a script with --deps"
)

LARGE_FILES: Final = "put large files into the image, into `data`, or into an `artifact`"


def why_never(program: Program, size: int) -> str:
    """Why this program can never run; "" if it may. `size`: its bytes with its secret files."""
    task = program.task
    command = task.container or task.command
    return first_broken(
        (
            sum(map(bool, (command, task.unit, task.where, task.agent, task.members))) != 1,
            "name one thing that it runs, also to change it: a command, unit, image or agent",
        ),
        (task.agent and task.once, AGENT_AS_JOB),
        broken_if(_why_not_keyed(program)),
        broken_if(why_no_replicas(program) or _why_no_placement(program)),
        broken_if(_why_no_volume(program)),
        (
            program.fence and (program.everywhere or task.may_overlap),
            "`fence` is for a program that may run once only: not everywhere, at boot or alone",
        ),
        broken_if(why_no_storage(program)),
        broken_if(_why_no_schedule(program)),
        (task.start_within_s and not task.agent, "`start-within` limits the import of an agent"),
        (task.limit_s and not task.once, "only a job has a time limit"),
        (
            task.like_cron and (not task.once or task.unit or task.container),
            "only a job that is a command can run like one of cron",
        ),
        (program.retry and not task.once, "only a job can be repeated after its host died"),
        (
            bool(program.quota_bytes) and task.agent is None,
            "only agents save data, so only they can have a `quota`",
        ),
        broken_if(_why_no_trial(program)),
        broken_if(_why_no_gpus(task) or why_no_targets(program)),
        broken_if(_why_no_deps(task) or why_no_artifacts(task)),
        broken_if(why_member_only(task) or why_no_owner(task)),
        broken_if(_why_no_grants(task)),
        broken_if(_why_too_large(program, size)),
    ) or _why_no_parts(program)


def _is_single(program: Program) -> bool:
    """Whether at most one instance ever runs."""
    has_many = program.replicas > 1 or program.everywhere or program.keyed
    return not (has_many or program.task.may_overlap)


def _why_not_keyed(program: Program) -> str:
    if not program.keyed:
        return ""
    return first_broken(
        (
            program.replicas > 1 or program.everywhere,
            "a keyed class is on all hosts already: leave out `replicas` and `everywhere`",
        ),
        (
            program.task.may_overlap,
            "the agents of a keyed class cannot go on alone: leave out `--when-alone keep`",
        ),
        (
            program.prefer,
            "a keyed class is spread over its hosts: name them with `on`, not with `prefer`",
        ),
    )


def _why_no_placement(program: Program) -> str:
    task = program.task
    return first_broken(
        (task.where and not task.address, "`where` says on which host an address is: name that"),
        (task.where and task.once, "an address is no job"),
        (program.everywhere and program.replicas > 1, "a program runs everywhere, or N times"),
        (task.address and not _is_single(program), "an address can be on one host only"),
        (
            program.balance
            and (program.replicas > 1 or program.everywhere or task.once or program.prefer),
            "only a single service without preferred hosts moves to one with less load",
        ),
    )


def _why_no_volume(program: Program) -> str:
    task = program.task
    return first_broken(
        (program.data and not task.data, "these options need a volume: name it as `data`"),
        (task.more_data and not task.data, "`more_data` follows a first directory: name `data`"),
        (task.data and (task.agent or task.where), "only a command or a unit has `data`"),
        (
            task.data and not _is_single(program),
            "`data` is for a single instance, which ends without the quorum",
        ),
    )


def _why_no_parts(program: Program) -> str:
    task = program.task
    reason = why_no_group(program) if task.members else why_no_task(task)
    return reason or why_no_routes(program) or why_no_overlap(program)


def _why_no_deps(task: Task) -> str:
    if task.deps is None:
        return ""
    return first_broken(
        (not is_host_process(task), "only a command or an agent has `deps`"),
        (not task.deps.lock, "`deps` needs the `lock` that muster run --deps makes"),
        (task.agent and task.agent.python, "`deps` has its own interpreter: leave out `python`"),
        (task.agent and task.deps.project, "an agent has `code`, and no `project`"),
        (
            task.deps.project and task.directory,
            "with `deps`, a command starts among its own files: leave out `directory`",
        ),
    )


def _why_no_gpus(task: Task) -> str:
    if not task.needs:
        return ""
    return first_broken(
        (list(task.needs) != [GPU], f"`needs` counts only `{GPU}`"),
        (not 1 <= task.gpus <= GPUS_MAX, f"an instance has 1 to {GPUS_MAX} GPUs"),
        (
            is_group(task) or not has_own_process(task),
            "only a command, a container or an agent gets `gpus`",
        ),
        (task.keyed, "a keyed class gets no `gpus`: let it call an agent that has them"),
        (
            "CUDA_VISIBLE_DEVICES" in task.environment,
            "`gpus` sets CUDA_VISIBLE_DEVICES: leave that out of `env`",
        ),
    )


def _why_no_schedule(program: Program) -> str:
    return first_broken(
        broken_if(why_no_step(program.cron)),
        (
            program.cron and program.at_boot,
            "a job runs at its times (cron), or at boot: declare two",
        ),
        (program.delay_s and not program.cron, "only the runs of a schedule (cron) have a delay"),
        (
            program.waits and not program.cron,
            "only a run of a schedule (cron) can wait for the last",
        ),
    )


def _why_no_trial(program: Program) -> str:
    key = first_broken(
        (program.on_failure, "on-failure"), (program.healthy_within_s, "healthy-within")
    )
    if not key or program.has_trial:
        return ""
    task = program.task
    kind = first_broken((task.once, "a job"), (task.where, "an address")) or "a systemd unit"
    return f"{kind} has no rollout that could fail: leave out `{key}`"


def _why_no_grants(task: Task) -> str:
    if not task.may:
        return ""
    if all(each.unit for each in task.members or (task,)):
        instead = "give its user a role: muster access grant ROLE --user NAME --only PATTERN"
        return f"systemd starts a unit, so it gets no token: leave out `may`, and {instead}"
    if len(task.may) > GRANTS_MAX:
        return f"`may` has at most {GRANTS_MAX} grants: join some, as in 'use:cart*'"
    try:
        rights_of(task.may)
    except UsageError as error:
        return f"`may` takes grants such as 'use:cart*': {error}"
    return ""


def _why_too_large(program: Program, size: int) -> str:
    if size <= DECLARATION_BYTES_MAX:
        return ""
    reason = f"it has {size} bytes, and {DECLARATION_BYTES_MAX} fit"
    task = program.task
    files = [file for each in (task, *task.members) for file in each.files]
    file_bytes = sum(len(file.content) for file in files)
    secret_bytes = size - len(record_bytes(program))
    other_bytes = size - secret_bytes - file_bytes
    if secret_bytes > max(file_bytes, other_bytes):
        if task.command == INGRESS_COMMAND:
            fix = "use certificates with several names, or ACME"
            return f"{reason}; its certificates and keys have {secret_bytes}: {fix}"
        return f"{reason}; its secrets have {secret_bytes}"
    if file_bytes < other_bytes:
        return reason
    largest = max(files, key=lambda file: len(file.content))
    return f"{reason}; its largest file is {largest.path!r}: {LARGE_FILES}"
