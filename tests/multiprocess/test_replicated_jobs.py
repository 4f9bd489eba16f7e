"""Data-parallel jobs on several hosts: the parity of their shares recovers lost hosts."""

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from holdfast.proto import env

from long.host_losses import SCRIPT, compare, count, is_protected, options_of, steps_of
from support.hosts import Host, HostJob, Hosts, HostsEnded, start_job, wait_for
from support.jobs import reference

START_S, END_S = 240.0, 240.0
HELD = SCRIPT.with_name("unending_hostjob.py")
STEPS = 24
WIDTH = 300  # 6.5 MB of state: images of several blocks
TOKEN = "0123456789abcdef" * 2  # a secret of this form is the job's token
ASK = """
import json, sys
from holdfast.ckpt.parity.client import ParityServiceClient
with ParityServiceClient(sys.argv[1], job=sys.argv[2], token=sys.argv[3], role="admin") as client:
    print(json.dumps(client.status()))
"""

pytestmark = pytest.mark.skipif(Hosts.available() is not None, reason=f"no namespaces: {Hosts.available()}")


def status_of(host: Host) -> dict[str, Any]:
    """The status of a host's protector. The query runs on that host, because the socket is not visible elsewhere."""
    commands = {}
    for pid in host.pids():
        with contextlib.suppress(OSError):
            commands[pid] = Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " ").split()
    words = next(words for words in commands.values() if "holdfast.ckpt.parity" in words)
    name, job = words[words.index("--control") + 1], words[words.index("--job") + 1]
    status: dict[str, Any] = json.loads(host.run(host.python(ASK, name, job, TOKEN), deadline_s=END_S))
    return status


def counters_of(job: HostJob) -> list[dict[str, int]]:
    return [status_of(host)["counters"] for host in job.hosts]


def finish(job: HostJob, only: set[int] | None = None) -> HostsEnded:
    """Let the job run to its end."""
    (job.hosts.folder / "hurry").touch()
    return job.wait(END_S, only)


@pytest.fixture
def run() -> Iterator[Any]:
    """Start a job and wait for complete parity. Kill its remaining processes afterwards."""
    opened: list[tuple[Hosts, HostJob]] = []

    def begin(
        code: str, size: int, *arguments: str, nproc: int = 1, protected: bool = True, more: tuple[str, ...] = ()
    ) -> HostJob:
        hosts = Hosts(size).__enter__()
        options = [*options_of(code, "spread"), *more]
        steps = ["--steps", str(STEPS), "--step-seconds", "0.2", "--width", str(WIDTH)]
        steps += ["--hurry", str(hosts.folder / "hurry")]
        job = start_job(hosts, HELD, [*steps, *arguments], options=options, nproc=nproc, env={env.TOKEN: TOKEN})
        opened.append((hosts, job))
        if protected:
            wait_for(lambda: is_protected(job) and steps_of(job) > 4, START_S, "parity")
        return job

    yield begin
    for hosts, job in opened:
        job.kill()
        hosts.close()


@pytest.fixture(scope="module")
def unbroken(tmp_path_factory: pytest.TempPathFactory) -> Any:
    """The reference: the same job as one process without faults."""
    arguments = ["--steps", str(STEPS), "--width", str(WIDTH)]
    return reference(tmp_path_factory.mktemp("unbroken"), SCRIPT, *arguments)


@pytest.mark.parametrize(
    ("code", "size", "nproc"),
    [
        pytest.param("1+1", 2, 1, marks=pytest.mark.long),
        pytest.param("1+1", 2, 2, marks=pytest.mark.long),
        ("2+1", 3, 1),
    ],
)
def test_replicated_state_is_protected_by_parity_and_survives_a_host(
    run: Any, unbroken: Any, code: str, size: int, nproc: int
) -> None:
    """Each host runs one replica of a pipeline with `nproc` stages."""
    job = run(code, size, "--replicas", str(size), "--stages", str(nproc), nproc=nproc)
    assert all(counters["encoded_bytes"] > 0 for counters in counters_of(job))
    job.hosts[1].kill()
    ended = finish(job, only=set(range(size)) - {1})
    assert ended.code == 0, ended.err
    assert compare(ended, unbroken) == []
    assert count(job, "recovery") == 1


def test_optimizer_state_that_only_a_lost_host_had_is_decoded_from_parity(run: Any, unbroken: Any) -> None:
    """With ZeRO-1 no replica has that state."""
    job = run("1+1", 2, "--replicas", "2", "--stages", "1", more=("--zero", "1"))
    for one in counters_of(job):
        assert one["encoded_bytes"] > 0, one
    job.hosts[1].kill()
    ended = finish(job, only={0})
    assert ended.code == 0, ended.err
    assert compare(ended, unbroken) == []
    assert any("@exp_avg[" in name for name in ended.state_by_rank()), "nothing was sharded"
    (recovery,) = [event for event in job.events() if event["event"] == "recovery"]
    assert "parity" in recovery["sources"], recovery
