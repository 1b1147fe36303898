"""Fixtures for clusters of two releases: this one, and an earlier one."""

from __future__ import annotations

from pathlib import Path

import pytest

from integration.conftest import make_cluster, pickle_hits
from testkit.releases import RELEASES, Missing, knowing_no_version, unpack

__all__ = ["make_cluster", "pickle_hits"]


def release(commit: str, factory: pytest.TempPathFactory) -> Path:
    """The folder with the packages of a release."""
    try:
        return unpack(commit, factory.mktemp("release") / commit[:7])
    except Missing as missing:
        pytest.skip(str(missing))


@pytest.fixture(scope="session")
def oldest(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The oldest release with which this one works."""
    return release(RELEASES[0], tmp_path_factory)


@pytest.fixture(scope="session")
def before_volumes(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The first release with programs. It has no volumes, votes or entries of agents."""
    return release(RELEASES[1], tmp_path_factory)


@pytest.fixture(scope="session")
def before_roles(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The first release with volumes and queues. It has no roles, histories or seals."""
    return release(RELEASES[2], tmp_path_factory)


@pytest.fixture(scope="session")
def previous(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The release before this one."""
    return release(RELEASES[-1], tmp_path_factory)


@pytest.fixture(params=["before_roles", "previous"])
def recent(request: pytest.FixtureRequest) -> Path:
    """Each release with volumes and queues."""
    return request.getfixturevalue(request.param)


@pytest.fixture(scope="session")
def outdated(oldest: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder with the packages of a release that does not support the cluster's version."""
    return knowing_no_version(oldest, tmp_path_factory.mktemp("outdated"))
