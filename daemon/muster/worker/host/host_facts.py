"""Collects the facts that the worker reports about its host."""

from __future__ import annotations

import os
from pathlib import Path

import psutil

from muster.base.config.schema import WorkerSection
from muster.base.host_load import if_available
from muster.worker.host.gpus import Gpus
from muster_protocol.programs.exchange import HostFacts
from muster_protocol.programs.images import architecture_of


def host_facts(section: WorkerSection, gpus: Gpus) -> HostFacts:
    """The facts at the worker's start. Errors: OSError."""
    boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return HostFacts(
        boot=boot,
        labels=section.labels_by_name,
        memory_bytes=if_available(lambda: psutil.virtual_memory().total) or 0,
        cores=psutil.cpu_count() or 0,
        booted=psutil.boot_time(),
        gpus=gpus.devices,
        architecture=architecture_of(os.uname().machine),
    )
