"""Fixtures for clusters of two releases: this one, and an earlier one."""

from __future__ import annotations

from pathlib import Path

import pytest

from integration.conftest import make_cluster, pickle_hits
from testkit.releases import RELEASES, Missing, knowing_no_version, since, unpack

__all__ = ["make_cluster", "pickle_hits"]


def release(version: str, factory: pytest.TempPathFactory) -> Path:
    """The folder with the packages of a release."""
    try:
        return unpack(version, factory.mktemp("release") / version)
    except Missing as missing:
        pytest.skip(str(missing))


@pytest.fixture(scope="session")
def oldest(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The oldest release with which this one works."""
    return release("0.2.0", tmp_path_factory)


@pytest.fixture(scope="session")
def before_volumes(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The first release with programs. It has no volumes, votes or entries of agents."""
    return release("0.3.0-early", tmp_path_factory)


@pytest.fixture(scope="session")
def before_roles(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The first release with volumes and queues. It has no roles, histories or seals."""
    return release("0.3.0", tmp_path_factory)


@pytest.fixture(scope="session")
def before_blobs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The first release with roles and pools. It has no blobs, routes, btrfs or fast failover."""
    return release("0.4.0", tmp_path_factory)


@pytest.fixture(scope="session")
def before_keepers(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The first release with blobs and routes. It has no keepers, pages or databases."""
    return release("0.5.0", tmp_path_factory)


@pytest.fixture(scope="session")
def previous(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The release before this one."""
    return release(RELEASES[-1], tmp_path_factory)


@pytest.fixture(scope="session", params=since("0.3.0"))
def recent(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Each release with volumes and queues."""
    return release(request.param, tmp_path_factory)


@pytest.fixture(scope="session")
def outdated(oldest: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder with the packages of a release that does not support the cluster's version."""
    return knowing_no_version(oldest, tmp_path_factory.mktemp("outdated"))
