"""Who can reach a job: the sockets and files of a one-host job, and the hosts that a job of several admits."""

import contextlib
import ipaddress
import json
import os
import re
import signal
from pathlib import Path
from typing import Any

import psutil
import pytest
from torch.distributed import TCPStore

from holdfast.launcher import job_registry
from holdfast.launcher.agent.rendezvous.bootstrap import KEY, NOTICE

from support.hosts import wait_for
from support.loopback import LoopbackJob

DEADLINE_S = 180.0
SCRIPT = """
import os, pathlib, sys, time, torch, holdfast
kind, folder = sys.argv[1], pathlib.Path(sys.argv[2])
x = torch.randn(48, 8)

def report():
    (folder / f"pid-{os.environ['RANK']}-{os.getpid()}").touch()
    time.sleep(0.1)

if kind == "trainer":
    trainer = holdfast.Trainer(
        layers=[lambda: torch.nn.Linear(8, 8)] * 2, loss=torch.nn.functional.mse_loss, optimizer=torch.optim.AdamW,
        data=torch.utils.data.TensorDataset(torch.ones(48, 8), torch.ones(48, 8)), microbatch_size=2, microbatches=2,
        stages=2,
    )
    for step in trainer.steps(until=100000):
        if step.run().step > 2:
            report()
else:
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
    optimizer = torch.optim.AdamW(model.parameters())
    for step in holdfast.protect(model, optimizer).steps(until=100000):
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if step > 2:
            report()
"""


def command(job: LoopbackJob, kind: str) -> list[str]:
    script = job.folder / "train.py"
    if not script.exists():
        script.write_text(SCRIPT)
    return [str(script), kind, str(job.folder)]


def await_training(job: LoopbackJob, processes: int) -> list[int]:
    """Wait until this many rank processes have trained, and return their pids."""

    def pids() -> list[int]:
        assert job.agents[0].poll() is None, job.output()
        return [int(path.name.split("-")[2]) for path in sorted(job.folder.glob("pid-*"))]

    wait_for(lambda: len(pids()) >= processes, DEADLINE_S, "the ranks to train")
    return pids()


def token_of(job: LoopbackJob, host: int) -> str:
    (path,) = (job.folder / f"host{host}").glob("holdfast-*/*.json")
    entry = job_registry.read(path)
    assert entry is not None
    return entry.token


def listening(job: LoopbackJob) -> list[Any]:
    """The addresses at which the processes of the first host accept TCP connections or UDP packets."""
    found = []
    for process in job.processes(0, "host"):
        with contextlib.suppress(psutil.NoSuchProcess):
            found += [one.laddr for one in process.net_connections("inet") if not one.raddr]
    return found


def modes_of_files_with(content: bytes, folder: Path) -> set[int]:
    modes = set()
    for path in folder.rglob("*"):
        with contextlib.suppress(FileNotFoundError):  # The agent keeps replacing its records through temporary files.
            if path.is_file() and content in path.read_bytes():
                modes.add(path.stat().st_mode & 0o777)
    return modes


def is_loopback(address: str) -> bool:
    return ipaddress.ip_address(address.removeprefix("::ffff:")).is_loopback


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("trainer", ""),
        ("protect", "--standalone"),
        pytest.param("protect", "--master-port {port}", marks=pytest.mark.long),
        pytest.param("trainer", "--standalone --transport gloo", marks=pytest.mark.long),
    ],
)
def test_a_one_host_job_listens_on_loopback_only_and_keeps_its_files_private(
    tmp_path: Path, kind: str, options: str
) -> None:
    with LoopbackJob(tmp_path, 1) as job:
        given = [
            *options.format(port=job.port).split(),
            "--job-id",
            job.name,
            "--nproc-per-node",
            "2",
            "--metrics",
            "0",
        ]
        job.start(0, *given, *command(job, kind), meet=False, variables={"XDG_STATE_HOME": str(tmp_path / "state")})
        first = await_training(job, 2)
        before = listening(job)
        os.kill(first[1], signal.SIGKILL)
        await_training(job, 3 if kind == "trainer" else 4)  # protect() restarts all ranks with a new store
        found = {*before, *listening(job)}
        assert len(found) >= 5, "the rendezvous, the coordinator, the metrics and two ranks"
        assert [one for one in found if not is_loopback(one.ip)] == []

        own, token = tmp_path / "host0", token_of(job, 0).encode()
        private = [*own.glob("holdfast-*"), *Path("/dev/shm").glob(f"holdfast*{job.name}*")]
        private = [path for path in private if path.name != "holdfast-runs"]
        assert len(private) >= 2, "the registry and the shared memory"
        assert [path for path in private if path.stat().st_mode & 0o077] == []
        assert modes_of_files_with(token, own) == {0o600}
        for child in job.processes(0, "agent")[0].children():
            with contextlib.suppress(psutil.NoSuchProcess):  # the agent replaces its standbys
                assert token.decode() not in " ".join(child.cmdline())
        assert not (tmp_path / "state").exists()


@pytest.mark.parametrize("value", ["0", "1"])
def test_a_one_host_job_warns_if_the_users_variable_opens_its_store(tmp_path: Path, value: str) -> None:
    with LoopbackJob(tmp_path, 1) as job:
        job.start(0, "--no-python", "true", meet=False, variables={"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": value})
        assert job.wait([0], DEADLINE_S) == [0], job.output()
        assert job.output().count("opens rank 0's store to the network") == int(value)


def test_a_job_with_a_shared_home_admits_only_its_own_hosts(tmp_path: Path) -> None:
    with LoopbackJob(tmp_path, 2) as job:
        train, home = command(job, "trainer"), {"XDG_STATE_HOME": str(tmp_path / "home")}
        job.start(0, *train, variables=home)
        job.start(2, "--node-rank", "1", "--rdzv-id", "other", *train, variables=home)  # before the place is taken
        assert job.wait([2], DEADLINE_S) == [2], job.output()
        job.start(1, *train, variables=home)
        ranks = await_training(job, 2)
        job.start(3, "--node-rank", "1", *train, variables={"XDG_STATE_HOME": str(tmp_path / "another")})
        job.start(4, "--spare", *train, variables=home)
        assert job.wait([3], DEADLINE_S) == [2], job.output()
        wait_for(lambda: "ready to take ranks" in job.output(4), DEADLINE_S, "the spare")

        for host, why in ((2, "has --rdzv-id none, not other"), (3, "has another secret")):
            (line,) = job.output(host).splitlines()
            assert line.startswith("holdfast: error: this host is not admitted")
            assert why in line
        assert "share a secret" not in job.output()
        assert await_training(job, 2) == ranks
        assert all(map(psutil.pid_exists, ranks))
        (token,) = {token_of(job, host) for host in (0, 1, 4)}
        store = TCPStore("127.0.0.1", job.port)
        assert json.loads(store.get(KEY))["value"]["job"]["job"] == job.name
        published = b"".join(store.multi_get([KEY, NOTICE])).decode()
        assert token not in published
        assert (tmp_path / "home/holdfast/secret").read_text().strip() not in published


@pytest.mark.parametrize("backend", ["static", pytest.param("c10d", marks=pytest.mark.long)])
def test_hosts_with_different_homes_are_refused_unless_the_job_is_opened(tmp_path: Path, backend: str) -> None:
    for name, options, code in (("open", ["--no-require-auth"], 0), ("required", [], 2)):
        with LoopbackJob(tmp_path / name, 2) as job:
            meet = ["--rdzv-backend", backend, "--rdzv-endpoint", f"127.0.0.1:{job.port}"]
            for host in range(2):
                home = {"XDG_STATE_HOME": str(tmp_path / f"home{host}")}
                job.start(host, *meet, *options, "--no-python", "true", variables=home)
            assert job.wait([0, 1], DEADLINE_S) == [code, code], job.output()
            for host in range(2):
                (line,) = re.findall(r"^\[?holdfast.*", job.output(host), re.MULTILINE)  # c10d logs its store's exit
                assert ("hosts have different secrets" if code else f"connect to 127.0.0.1:{job.port} can join") in line


@pytest.mark.parametrize(
    "line",
    [
        "os.environ['MASTER_PORT'] = sys.argv[1]; dist.init_process_group('gloo')",
        pytest.param(
            "dist.init_process_group('gloo', f'tcp://127.0.0.1:{sys.argv[1]}', rank=0, world_size=1)",
            marks=pytest.mark.long,
        ),
    ],
    ids=["MASTER_PORT", "init_method"],
)
def test_a_one_host_script_can_choose_the_port_of_its_store(tmp_path: Path, line: str) -> None:
    (tmp_path / "own.py").write_text(f"import os, sys, torch.distributed as dist\n{line}\n")
    with LoopbackJob(tmp_path, 1) as job:
        job.start(0, str(tmp_path / "own.py"), str(job.port), meet=False)
        assert job.wait([0], DEADLINE_S) == [0], job.output()
