"""Which single-host jobs accept more hosts, and what an arriving host does."""

import os
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest
from torch.distributed import TCPStore

from holdfast.launcher.agent.host_spec import Site
from holdfast.launcher.agent.rendezvous.admission import Admission
from holdfast.launcher.agent.rendezvous.bootstrap import (
    ALONE,
    MANAGED,
    MEETING,
    Bootstrap,
    announce,
    is_awaited,
    publish,
    running,
)
from holdfast.launcher.agent.rendezvous.identity import JobIdentity
from holdfast.launcher.agent.rendezvous.secret import Secret
from holdfast.launcher.cli.run import parse
from holdfast.proto.errors import ConfigError

from support.hosts import wait_for

SECRET = Secret("token", "given", "a test")
HOST = Admission(SECRET, JobIdentity(), "the store")
JOB = Bootstrap("job", "token", "10.0.0.1:7", "another host", world_size=1)


@pytest.fixture
def store() -> Any:
    return TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False, timeout=timedelta(seconds=30))


@pytest.mark.parametrize(
    ("options", "several"),
    [
        ("--nnodes 1:4", True),
        ("", False),
        ("--nnodes 1", False),
        ("--nnodes 1:1 --min-ranks 1", False),
        ("--nnodes 1:4 --standalone", False),
        ("--nnodes 1:4 --recovery stale", False),
    ],
)
def test_a_single_host_listens_beyond_loopback_only_if_its_job_can_grow(options: str, several: bool) -> None:
    _, run = parse([*options.split(), os.devnull])
    site = Site(index=0, hosts=1, world_size=1, capacity=1, address="", python=True, max_hosts=run.options.max_hosts)
    assert site.several is several


@pytest.mark.parametrize(("answer", "found"), [(MEETING, None), (MANAGED, JOB)], ids=["restarts", "protects its state"])
def test_an_arriving_host_requests_a_restart_and_follows_the_jobs_response(
    store: Any, answer: bytes, found: Bootstrap | None
) -> None:
    publish(store, JOB, ALONE, HOST)
    assert not is_awaited(store)
    with ThreadPoolExecutor() as pool:
        coming = pool.submit(running, f"127.0.0.1:{store.port}", HOST)
        try:
            wait_for(lambda: is_awaited(store), 30.0)
        finally:
            announce(store, answer)
        assert coming.result() == found


def test_a_job_that_listens_on_loopback_of_another_host_is_refused_with_advice(store: Any) -> None:
    publish(store, replace(JOB, coordinator="127.0.0.1:7"), MANAGED, HOST)
    with pytest.raises(ConfigError, match="give --local-addr"):
        running(f"127.0.0.1:{store.port}", HOST)


def test_a_host_that_is_not_admitted_does_not_make_the_job_restart(store: Any) -> None:
    publish(store, JOB, ALONE, HOST)
    with pytest.raises(ConfigError, match="not admitted"):
        running(f"127.0.0.1:{store.port}", Admission(replace(SECRET, key="another"), JobIdentity(), "the store"))
    assert not is_awaited(store)
