"""Runs the recipes of docs/guides/multi-host.md on the real schedulers, only on request: make test-cluster."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).resolve().parents[2]

collect_ignore_glob = [] if os.environ.get("HOLDFAST_CLUSTER") else ["test_*.py"]


@pytest.fixture(scope="session")
def unbroken(tmp_path_factory: pytest.TempPathFactory) -> Any:
    """The reference: the same training as one process without faults."""
    from support.jobs import reference
    from support.training import SCRIPT, STEPS

    return reference(tmp_path_factory.mktemp("unbroken"), SCRIPT, "--steps", str(STEPS))


@pytest.fixture
def training(tmp_path: Path, unbroken: Any) -> Any:
    from support.training import Training

    return Training(tmp_path, unbroken)


@pytest.fixture
def slurm(tmp_path: Path) -> Iterator[Any]:
    from support.hosts import Hosts
    from support.slurm import NODES, Slurm

    with Hosts(NODES + 1, names="all", folder=tmp_path / "hosts") as hosts:
        yield Slurm(hosts, tmp_path)
