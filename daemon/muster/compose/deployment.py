"""Prepares a compose project for `muster apply`: checks it, and then builds its images."""

from __future__ import annotations

import argparse
import functools
import os
from collections import Counter
from typing import Any

from msgspec.structs import replace

from muster.compose.builds import Build, for_platform, run_build
from muster.compose.folders import Deployed
from muster.compose.project import load
from muster.compose.report import Report, TooLarge
from muster.compose.stack import Stack, stack_of
from muster.compose.stack_file import ALWAYS
from muster.control.cli.context import Context
from muster.scheduler.commands.apply import PreparedProject
from muster.scheduler.commands.emptied_folders import earlier_tasks, removed_folders
from muster.scheduler.commands.images.engines import NotInstalled, engines, find_image
from muster.scheduler.commands.images.local_image import LocalImage
from muster.scheduler.commands.uploads import stored_image_entry
from muster.scheduler.commands.waiting import call_with_retry
from muster_protocol.base.features import MEMBER_RULES
from muster_protocol.control.programs import HostRow, ProgramRow
from muster_protocol.errors import UsageError
from muster_protocol.programs.folders import mounted_folders
from muster_protocol.programs.images import pushed_containers, pushed_images
from muster_protocol.programs.plans import basis_of
from muster_protocol.programs.records import Program, Task
from muster_protocol.programs.requirements import required_features
from muster_protocol.scheduler.placement import mismatch


def prepared(args: argparse.Namespace, context: Context) -> tuple[dict[str, Any], PreparedProject]:
    """The table of the group, and what it refers to. Errors: MusterError."""
    if args.prune:
        fix = "use muster rm, which also deletes a program's saved state and secrets"
        raise UsageError(f"--prune would remove all programs but this project: {fix}")
    if not os.path.isfile(args.file):
        raise UsageError(f"{args.file}: a compose file cannot come from a pipe: save it first")
    report = Report()
    listed = functools.cache(
        lambda: call_with_retry(context, context.client.programs.list, is_stored=False)
    )

    def stored() -> Program | None:
        return next((row.program for row in listed().programs if row.name == project.name), None)

    def in_cluster() -> Deployed:
        program = stored()
        # A host that returns with an old worker must not lift the rules of a deployed project.
        has_rules = program is not None and MEMBER_RULES in required_features(program)
        is_old = not (has_rules or MEMBER_RULES.in_cluster(listed().common_version))
        return replace(_deployed_folders(context, project.name, program), is_old=is_old)

    try:
        project = load([args.file, *args.overrides], args.env_file, context.environ, report)
        project = replace(project, keeps_secrets=args.keep_secrets)
        stack = stack_of(
            project,
            context,
            report,
            name=project.name,
            data=None,
            profiles=args.profile,
            builds=True,
            deployed=in_cluster,
        )
    except TooLarge as error:
        raise UsageError(f"{args.file}: {error}") from error
    if args.build and not stack.builds:
        raise UsageError(f"--build has no effect: no service of {args.file} has a `build` to push")
    program = stored()
    deployed = program.task if program is not None else Task()
    _check_mounts(stack, deployed, report)
    if not args.build:
        _keep_images(stack, deployed, context, report)
    report.end_if_refused()
    for note in report.decisions if deployed.members else (*report.notes, *ALWAYS):
        context.terminal.note(note)
    if program is None and not project.is_named:
        _warn_of_twin(stack, listed().programs, context)
    architecture = _architecture(stack.program, listed().hosts, deployed)
    built = _built(stack, architecture, context) if args.build else {}
    return {stack.name: stack.table}, PreparedProject(built, project.variables, basis_of(program))


def _deployed_folders(context: Context, name: str, program: Program | None) -> Deployed:
    if program is not None:
        tasks = [program.task, *earlier_tasks(context, name)] if program.task.data else []
        return Deployed([mounted_folders(each) for each in tasks])
    left = removed_folders(context, name)
    return Deployed([left] if left else [], is_removed=left != {})


def _warn_of_twin(stack: Stack, rows: list[ProgramRow], context: Context) -> None:
    """A checkout under another name is a new project, as in Compose. It may be meant as one."""
    mounts = mounted_folders(stack.program.task).keys()
    twins = [x.name for x in rows if x.program and mounts & mounted_folders(x.program.task).keys()]
    if twins:
        context.terminal.note(
            f"warning: {stack.name} is a new project, named after its directory, and its volumes "
            f"start empty. If you mean to release {twins[0]}, write `name: {twins[0]}` in the file"
        )


def _check_mounts(stack: Stack, deployed: Task, report: Report) -> None:
    """An empty folder of the volume would hide the image's files, as with the usual `.:/app`."""
    if "data-from" in stack.table and not deployed.data:
        return  # the user has copied them
    for service, source, could_travel in stack.to_copy.values():
        how = "COPY code into the image and drop the mount; for data, use a named volume"
        if could_travel:
            how = f"if the service only reads them, add :ro, and they are sent along. Or else {how}"
        reason = f"the hosts lack the files of {source}, so it would be empty there: {how}"
        report.refuse(f"{service}: volumes", reason)


def _keep_images(stack: Stack, deployed: Task, context: Context, report: Report) -> None:
    """This machine's last build may be older than the one that a colleague has deployed."""
    known = {each.image: each.pushed for each in pushed_containers(deployed)}
    for member in stack.table["members"]:
        if member.get("push") and member["image"] in stack.builds:
            del member["push"]
            if image := known.get(member["image"]):
                member["stored-image"] = stored_image_entry(image)
                report.ask("it keeps its deployed image: --build makes a new one", member["name"])
            else:
                how = "add --build"
                if member["name"] in stack.pullable:
                    how += "; or to pull it from its registry, write `push: false` under x-muster"
                report.refuse(member["name"], f"the cluster lacks {member['image']}: {how}")
        elif member.get("push") and (image := known.get(member["image"])):
            try:
                find_image(member["image"], context.environ)
            except NotInstalled as error:
                del member["push"]
                member["stored-image"] = stored_image_entry(image)
                report.ask(f"it keeps its deployed image: {error}", member["name"])


def _architecture(program: Program, hosts: list[HostRow], deployed: Task) -> str:
    """That of the hosts which may run the program; "" if it is unknown. If they differ, a release
    keeps the deployed one, whose hosts have the data. Otherwise the most frequent one wins."""
    fitting = (host for host in hosts if not mismatch(program, host.name, host.labels))
    offered = Counter(host.architecture for host in fitting if host.architecture)
    kept = [image.architecture for image in pushed_images(deployed)]
    kept = [each for each in kept if each in offered or not offered]
    return next(iter(kept or sorted(offered, key=lambda each: (-offered[each], each))), "")


def _built(stack: Stack, architecture: str, context: Context) -> dict[str, LocalImage]:
    engine = engines(context.environ)[0]
    images: dict[Build, LocalImage] = {}
    for name, build in stack.builds.items():
        if build not in images:
            context.terminal.note(f"building {name} with {engine.name}")
            image_id = run_build(
                for_platform(build, architecture, engine), name, engine, context.terminal.note
            )
            images[build] = LocalImage(name, engine, image_id)
    return {name: images[build] for name, build in stack.builds.items()}
