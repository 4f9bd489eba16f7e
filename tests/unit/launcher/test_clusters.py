"""Schedulers' variables, the rendezvous file and the metrics, without a cluster (tests/cluster has real ones)."""

import argparse
import contextlib
import http.client
import itertools
import json
import signal
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from holdfast.ckpt.ipc.sockets import listen
from holdfast.launcher import scheduler_env
from holdfast.launcher import scheduler_env as scheduler
from holdfast.launcher.agent.preemption import TimeLimit
from holdfast.launcher.agent.rendezvous.admission import Admission
from holdfast.launcher.agent.rendezvous.file import FileRendezvous, Lobby
from holdfast.launcher.agent.rendezvous.file_format import RendezvousFile, Round
from holdfast.launcher.agent.rendezvous.identity import JobIdentity
from holdfast.launcher.agent.rendezvous.secret import folder_secret
from holdfast.launcher.agent.services.write_limit import StopSignals
from holdfast.launcher.agent.telemetry.metrics import METRICS, exposition, serving
from holdfast.launcher.cli import usage
from holdfast.launcher.cli.arguments import job_options, parse_on_cluster
from holdfast.launcher.cli.run import build_parser
from holdfast.launcher.coordinator import dispatch
from holdfast.launcher.coordinator.job import Job
from holdfast.launcher.coordinator.state.hosts import HostBook
from holdfast.launcher.messages import Host
from holdfast.launcher.options import JobOptions
from holdfast.proto import exit_codes as exits
from holdfast.proto.errors import ConfigError, TryAgain
from holdfast.proto.net.address import split

from support.hosts import wait_for

SRUN = {
    "SLURM_JOB_ID": "1234567", "SLURM_STEP_NUM_NODES": "4", "SLURM_STEP_NUM_TASKS": "4", "SLURM_NODEID": "2",
    "SLURM_STEP_NODELIST": "gpu[007-009,012]", "SLURM_TOPOLOGY_ADDR": "top.leaf3.gpu009",
}  # fmt: skip


@pytest.mark.parametrize(
    ("environment", "argv", "wanted"),
    [
        ({}, "", {"nnodes": "1:1", "master_port": None, "failure_domain": "", "rdzv_id": "none"}),
        ({}, "--nnodes 2 --master-addr a", {"endpoint": "a:29500"}),
        ({"MASTER_ADDR": "a", "MASTER_PORT": "7"}, "--nnodes 2", {"endpoint": "a:7"}),
        ({"MASTER_ADDR": "a", "MASTER_PORT": "7"}, "", {"master_addr": "127.0.0.1", "master_port": None}),
        (SRUN, "", {"nnodes": "4", "node_rank": 2, "endpoint": "gpu007:24567", "failure_domain": "switch=leaf3"}),
        (SRUN, "--node-rank 0 --failure-domain r1", {"node_rank": 0, "failure_domain": "r1"}),
        (SRUN, "--nnodes 1", {"nnodes": "1", "node_rank": 0, "master_port": None}),
        (SRUN, "--standalone", {"nnodes": "1:1", "node_rank": 0}),
        (SRUN, "--nnodes 4 --rdzv-backend c10d --rdzv-endpoint a:1", {"node_rank": 0, "endpoint": "a:1"}),
        (SRUN | {"SLURM_STEP_NUM_TASKS": "32"}, "", {"nnodes": "1:1"}),
        (SRUN | {"SLURM_TOPOLOGY_ADDR": "gpu009"}, "", {"failure_domain": ""}),
        (SRUN | {"PET_NODE_RANK": "3", "PET_MASTER_ADDR": "b"}, "", {"node_rank": 3, "master_addr": "b"}),
        ({"SLURM_JOB_ID": "9", "SLURM_ARRAY_JOB_ID": "7"}, "--rdzv-file f", {"rdzv_id": "slurm-7"}),
    ],
)
def test_the_schedulers_variables_fill_in_missing_options(
    environment: dict[str, str], argv: str, wanted: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    arguments = parse_on_cluster(build_parser(), [*argv.split(), "train.py"], environment)
    found = vars(arguments) | {"endpoint": job_options(arguments).endpoint}
    assert {name: found[name] for name in wanted} == wanted


def test_host_lists_and_numbers_are_read_as_slurm_writes_them() -> None:
    assert [scheduler.first_host(one) for one in ("a", "a,b[1-2]", "r[2,4]n[01-08]-ib")] == ["a", "a", "r2n01-ib"]
    with pytest.raises(ConfigError, match=r"SLURM_JOB_END_TIME .* 'soon'"):
        scheduler.end_time({"SLURM_JOB_END_TIME": "soon"})


def test_help_and_guide_show_all_exit_codes_and_metrics() -> None:
    guide = (Path(__file__).parents[3] / "docs/guides/multi-host.md").read_text()
    assert exits.HELP in usage()
    assert exits.HELP in build_parser().format_help()
    assert all(f"| {code} | {meaning} |" in guide for code, meaning in exits.MEANINGS.items())
    monitoring = (Path(__file__).parents[3] / "docs/guides/monitoring.md").read_text()
    assert all(f"`holdfast_{name}`" in monitoring for name in METRICS)


def test_a_round_has_one_successor_and_a_late_write_does_not_hide_it(tmp_path: Path) -> None:
    file, rounds = RendezvousFile(tmp_path / "file"), []
    for turn in range(5):
        before, wishes = file.read(), [Round(name=f"{turn}x{host}") for host in range(8)]
        with ThreadPoolExecutor(8) as pool:
            won = list(pool.map(file.begin, wishes, [before] * 8))
        assert sum(won) == 1
        rounds.append(wishes[won.index(True)])
        assert file.read() == rounds[-1]
    file.write(replace(rounds[0], beat=9))
    assert file.read() == rounds[-1]
    assert {path.stat().st_mode & 0o777 for path in tmp_path.iterdir()} == {0o600}


@pytest.fixture
def comer(tmp_path: Path) -> Iterator[Any]:
    with contextlib.ExitStack() as stack:

        def make(run_id: str = "a", **options: float) -> FileRendezvous:
            asked = JobOptions(local_address="127.0.0.1", **{"host_wait_s": 60.0, **options})
            admission = Admission(folder_secret(tmp_path / "file"), JobIdentity(run_id), "file")
            made = FileRendezvous(tmp_path / "file", run_id, asked, admission, lambda: None)
            stack.callback(made.close, None)
            return made

        yield make


def test_three_of_four_hosts_get_node_ranks_and_the_fourth_exits_with_the_jobs_code(comer: Any) -> None:
    with ThreadPoolExecutor(4) as pool:
        hosts = {pool.submit(host.meet, 3, 3, 0.0, spare=False): host for host in [comer() for _ in range(4)]}
        done = as_completed(hosts)
        seated = {one.result().rank: hosts[one] for one in (next(done), next(done), next(done))}
        assert sorted(seated) == [0, 1, 2]
        seated[1].close(exits.FAILED)  # not the leader, so its failure may be local
        seated[0].close(exits.USAGE)
        assert next(done).result() == exits.USAGE
    with pytest.raises(TryAgain, match="only 1 of 2 hosts"):
        comer("another", host_wait_s=0.0).meet(2, 2, 0.0, spare=False)


def test_a_round_with_an_open_port_is_replaced_only_after_writes_stop(comer: Any, tmp_path: Path) -> None:
    listener, liveness_port = listen("127.0.0.1")
    file = RendezvousFile(tmp_path / "file")
    notice = Admission(folder_secret(file.path), JobIdentity("a"), "file").notice()
    old = Round(name="old", notice=notice, doors=[liveness_port])
    with listener, ThreadPoolExecutor() as pool:
        file.begin(old, None)
        meeting = pool.submit(comer(host_wait_s=0.2).meet, 1, 2, 0.0, spare=False)
        beats = itertools.count(1)
        wait_for(lambda: file.write(replace(old, beat=next(beats))) or meeting.done(), 60.0)
        with pytest.raises(TryAgain, match="no job that this host can join"):
            meeting.result()
        assert comer(host_lease_s=0.02).meet(1, 2, 0.0, spare=False).hosts == 1


def test_a_new_round_starts_only_after_the_hosts_that_outlived_the_last_one(comer: Any, tmp_path: Path) -> None:
    listener, liveness_port = listen("127.0.0.1")
    file = RendezvousFile(tmp_path / "file")
    host = comer(host_lease_s=60.0)
    host._is_stale = lambda found: True
    with ThreadPoolExecutor() as pool:
        with listener:
            file.begin(Round(name="old", bootstrap="running", doors=[liveness_port]), None)
            meeting = pool.submit(host.meet, 1, 1, 0.0, spare=False)
            wait_for(lambda: meeting.done() or file.read().beat, 60.0)
            assert not meeting.done()
        assert meeting.result().hosts == 1


def test_a_pause_of_the_storage_does_not_make_a_live_round_stale(
    comer: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    listener, liveness_port = listen("127.0.0.1")
    live = Round(name="live", run_id="a", doors=[liveness_port])
    reads = [(0, live), (300, live), (0, live), (0, replace(live, exit_code=0))]
    clock = [0.0]

    def read(file: RendezvousFile) -> Round:
        took_s, found = reads.pop(0)
        clock[0] += took_s
        return found

    monkeypatch.setattr("holdfast.launcher.agent.rendezvous.file.time", SimpleNamespace(monotonic=lambda: clock[0]))
    monkeypatch.setattr(RendezvousFile, "read", read)
    with listener:
        assert comer().meet(1, 1, 0.0, spare=False) == 0


def test_the_time_until_a_dead_jobs_file_is_stale_does_not_count_as_waiting_for_hosts(
    comer: Any, tmp_path: Path
) -> None:
    listener, liveness_port = listen("127.0.0.1")
    with listener:
        RendezvousFile(tmp_path / "file").begin(Round(name="old", doors=[liveness_port]), None)
        with pytest.raises(TryAgain, match="no job that this host can join"):
            comer(host_lease_s=0.02, host_wait_s=0.0).meet(1, 2, 0.0, spare=True)
        assert comer(host_lease_s=0.1, host_wait_s=0.01).meet(1, 2, 0.0, spare=False).hosts == 1


def test_a_host_of_another_job_leaves_a_live_round_without_taking_a_place(comer: Any, tmp_path: Path) -> None:
    with ThreadPoolExecutor() as pool:
        first = pool.submit(comer("a").meet, 2, 2, 0.0, spare=False)
        wait_for((tmp_path / "file").exists, 30.0)
        try:
            with pytest.raises(TryAgain, match=r"not admitted.*has --rdzv-id a, not b"):
                comer("b").meet(2, 2, 0.0, spare=False)
        finally:
            second = comer("a").meet(2, 2, 0.0, spare=False)
        assert (first.result().rank, second.rank) == (0, 1)


def test_a_file_from_before_admission_still_opens_and_its_token_is_not_used(comer: Any, tmp_path: Path) -> None:
    job = {"job": "j", "token": "published", "coordinator": "127.0.0.1:1", "host": "h", "world_size": 2}
    listener, liveness_port = listen("127.0.0.1")
    old = {"name": "old", "run_id": "a", "lobby": "", "bootstrap": json.dumps(job), "doors": [liveness_port], "beat": 3}
    (tmp_path / "file").write_text(json.dumps(old | {"exit_code": 1}))
    assert comer().meet(2, 2, 0.0, spare=False) == 1
    (tmp_path / "file").write_text(json.dumps(old | {"exit_code": None}))
    with listener:
        assert comer(host_lease_s=0.1).meet(1, 2, 0.0, spare=False).hosts == 1


@pytest.mark.parametrize("text", ["", "notes", "[]", '{"name": "../x"}'])
def test_an_unrelated_file_is_left_alone(comer: Any, tmp_path: Path, text: str) -> None:
    (tmp_path / "file").write_text(text)
    with pytest.raises(ConfigError, match="is not a Holdfast rendezvous file"):
        comer().meet(2, 2, 0.0, spare=False)
    assert (tmp_path / "file").read_text() == text


@pytest.mark.parametrize("text", ["[" * 100_000, '{"name": "a", "doors": [7]}'], ids=["nested", "wrong type"])
def test_a_damaged_round_is_kept_and_followed_by_a_new_one(comer: Any, tmp_path: Path, text: str) -> None:
    assert RendezvousFile(tmp_path / "file").begin(Round(name="first"), None)
    (tmp_path / "file").write_text(text)
    assert comer(host_lease_s=0.1).meet(1, 2, 0.0, spare=False).hosts == 1
    assert [path.read_text() for path in tmp_path.glob("file.damaged*")] == [text]


def test_a_lobby_counts_neither_strangers_nor_hosts_that_have_left() -> None:
    listener, liveness_port = listen("127.0.0.1")
    with contextlib.closing(Lobby(listener, "secret")) as lobby:
        with (
            socket.create_connection(split(liveness_port)) as host,
            socket.create_connection(split(liveness_port)) as stranger,
        ):
            stranger.sendall(b"GET /")
            host.sendall(b"secret")
            assert next(filter(None, (lobby.count(0.05) for _ in range(200)))) == 1
        assert any(lobby.count(0.05) == 0 for _ in range(200))


def test_a_spare_that_connects_first_does_not_take_a_starting_hosts_number() -> None:
    book = HostBook(1)
    book.reserved = 3
    known = [book.hello(0, Host(index, liveness_port=f"door{index}")) for index in (0, -1, 1, 2)]
    assert [host and host.index for host in known] == [0, 3, 1, 2]


def test_liveness_follows_the_agent_and_only_the_leader_has_the_jobs_metrics() -> None:
    alive = [False, True]
    with serving("127.0.0.1:0", alive.pop, lambda: None) as port:

        def get(path: str) -> tuple[int, str]:
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=30)) as line:
                line.request("GET", path)
                answer = line.getresponse()
                return answer.status, answer.read().decode()

        assert [get(path)[0] for path in ("/healthz", "/healthz", "/")] == [200, 503, 404]
        assert get("/metrics")[1].endswith("\nholdfast_leader 0.0\n")
        for bind, why in ((f"127.0.0.1:{port}", "cannot listen"), ("http", "must be PORT or HOST:PORT")):
            with pytest.raises(ConfigError, match=why), serving(bind, alive.pop, lambda: None):
                pass
    with serving("127.0.0.1:0", lambda: True, lambda: None, lambda: "waiting for a host", lambda: 31.0) as port:
        assert get("/healthz") == (200, "stalled\nwaiting for a host\n")
        assert get("/metrics")[1].endswith("\nholdfast_stall_seconds 31.0\n")
    assert "\nholdfast_step -1.0\n" in exposition(dispatch.status(Job(2)))
    job = Job(2)
    job.membership.scalars.update({"grad_norm": 2.5, "learning_rate": 0.5, 'val_"loss': 3.0})
    lines = {
        "holdfast_grad_norm 2.5",
        "holdfast_learning_rate 0.5",
        r'holdfast_validation_loss{name="val_\"loss"} 3.0',
    }
    assert lines <= set(exposition(dispatch.status(job)).splitlines())


@pytest.mark.parametrize(("left_s", "has_state", "stops"), [(10, False, False), (10, True, True), (600, True, False)])
def test_only_a_script_with_state_to_save_is_stopped_before_the_time_limit(
    monkeypatch: pytest.MonkeyPatch, left_s: int, has_state: bool, stops: bool
) -> None:
    done: list[object] = []
    loop: Any = SimpleNamespace(later=lambda seconds, act: done.append("looks again"))
    monkeypatch.setattr("os.kill", lambda pid, number: done.append(number))
    limit = TimeLimit(time.time() + left_s, lambda: 20.0, has_state=lambda: has_state, is_ending=lambda: False)
    limit._poll(loop, StopSignals())
    assert done == [signal.SIGTERM if stops else "looks again"]


@pytest.mark.parametrize(
    ("variables", "options", "is_closed"),
    [
        ({}, {}, True),
        ({"SLURM_JOB_NUM_NODES": "5"}, {}, False),
        ({"SLURM_ARRAY_JOB_ID": "7"}, {}, False),
        ({}, {"rdzv_file": "shared/file"}, False),
        ({}, {"nnodes": "4:8"}, False),
    ],
)
def test_no_host_can_come_to_a_job_that_fills_its_allocation(variables, options, is_closed):
    environment = {"SLURM_STEP_NUM_NODES": "4", "SLURM_JOB_NUM_NODES": "4"} | variables
    arguments = argparse.Namespace(**{"nnodes": "4", "rdzv_file": "", "rdzv_endpoint": ""} | options)
    assert scheduler_env.is_closed(environment, arguments) is is_closed
