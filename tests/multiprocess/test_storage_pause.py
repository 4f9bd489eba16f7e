"""Jobs whose logs, output, checkpoints and rendezvous file are on storage that pauses, as in the cluster recipes."""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from holdfast.launcher.records.files import RunRecords
from holdfast.launcher.trial.faults.preload import FaultPage, build_library

from support import jobs, warm
from support.loopback import LoopbackJob
from support.steered import SCRIPT, digests, reached, unbroken
from support.variants import LONG
from support.waiting import wait_for

STEPS = 200 if LONG else 110
RECIPE = "--lost-host wait --require-auth --snapshot-every auto --checkpoint-every 30m --resume latest"
SAVING = "--checkpoint-every 100"

pytestmark = [
    pytest.mark.skipif(shutil.which("cc") is None, reason="needs a C compiler"),
    pytest.mark.slow("the storage pauses for longer than a host's lease; the job sleeps in its steps"),
]


@pytest.fixture(scope="module")
def storage(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Path, FaultPage]]:
    """The jobs of this file are forked from an image of their own, which has the library."""
    root = tmp_path_factory.mktemp("storage").resolve()
    page = FaultPage(build_library(tmp_path_factory.mktemp("library")), 0, root)
    with pytest.MonkeyPatch.context() as patch:
        for name, value in {**page.environment(), f"{warm.MODULES}_STORAGE": str(root)}.items():
            patch.setenv(name, value)
        patch.setenv("STEERED_STEPS", str(STEPS))
        yield root, page


class SharedJob(LoopbackJob):
    """One rank of steered.py on each host. Only the script's own files are outside `shared`."""

    def begin(self, shared: Path, api: str, options: str) -> None:
        self.shared = shared
        shared.mkdir(exist_ok=True)
        command = [sys.executable, "-m", "holdfast.launcher.cli", "run", *options.split(), "--log-dir", str(shared)]
        command += ["--checkpoint-dir", f"{shared}/checkpoints", "--preemption-file", f"{shared}/stop"]
        if self.hosts > 1:
            command += ["--nnodes", str(self.hosts), "--rdzv-file", f"{shared}/rendezvous", "--local-addr", "127.0.0.1"]
        command += [str(SCRIPT), api, str(self.folder), "slow"]
        for host in range(self.hosts):
            own = self.folder / f"host{host}"
            own.mkdir(exist_ok=True)
            variables = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONSAFEPATH": "1", "XDG_RUNTIME_DIR": str(own)}
            variables["TMPDIR"] = str(own)
            with (shared / "output").open("ab") as output:
                streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
                self.agents[host] = warm.Popen(command, cwd=own, env=variables, start_new_session=True, **streams)

    def output(self, host: int | None = None) -> str:
        return (self.shared / "output").read_text()

    def log(self) -> list[dict]:
        return [json.loads(line) for line in (self.shared / "events.jsonl").read_text().split("\n")[:-1]]

    def has_queued(self, event: str) -> bool:
        return any(f'"event":"{event}"' in path.read_text() for path in self.folder.glob("host0/*/late-events.jsonl"))

    def until(self, ready: Callable[[], object]) -> None:
        wait_for(ready, jobs.DEADLINE_S, self.output, process=self.agents[0])

    def step(self) -> int:
        return reached(self.folder)

    def train(self, steps: int) -> None:
        goal = self.step() + steps
        self.until(lambda: self.step() >= goal)


@pytest.mark.parametrize(
    ("api", "hosts", "options", "pause_s"),
    [
        pytest.param("ddp", 2, SAVING, 10, id="ddp"),
        pytest.param("trainer", 1, f"{SAVING} --redirects 3", 10, id="trainer"),
        pytest.param("ddp", 2, f"{SAVING} --warm-standbys", 10, id="warm", marks=pytest.mark.long),
        pytest.param("ddp", 3, RECIPE, 300, id="ddp-recipe", marks=pytest.mark.long),
        pytest.param("trainer", 3, RECIPE, 300, id="trainer-recipe", marks=pytest.mark.long),
    ],
)
def test_a_job_trains_and_recovers_while_its_storage_pauses(
    api: str, hosts: int, options: str, pause_s: float, storage: tuple[Path, FaultPage], tmp_path: Path
) -> None:
    root, page = storage
    with SharedJob(tmp_path, hosts) as job:
        job.begin(root / job.name, api, options)
        job.train(20)
        job.until(lambda: list(job.shared.glob("checkpoints/.owner-*")))
        earlier = len(job.log())
        page["storage-pause"] = 1
        try:
            end = time.monotonic() + pause_s
            job.train(5)
            os.kill(int((tmp_path / f"pid-{hosts - 1}").read_text()), signal.SIGKILL)
            job.train(10)
            if hosts == 1:  # Its successor must write the events of the recovery.
                job.until(lambda: job.has_queued("recovery"))
                job.send(job.processes(0, "coordinator"), signal.SIGKILL)
                job.until(lambda: job.has_queued("coordinator_restarted"))
            time.sleep(max(0.0, end - time.monotonic()))
            job.train(1)
            assert "rank_lost" not in [event["event"] for event in job.log()[earlier:]], "the log was not paused"
        finally:
            page["storage-pause"] = 0
        (tmp_path / "hurry").touch()
        assert job.wait(range(hosts), jobs.DEADLINE_S) == [0] * hosts, job.output()

    names = [event["event"] for event in job.log()[earlier:]]
    expected = {"rank_lost": 1, "formed": 1, "recovery": 1, "host_lost": 0, "exit": hosts}
    assert {name: names.count(name) for name in expected} == expected, job.output()
    assert names.count("coordinator_restarted") == (hosts == 1)
    assert job.events("recovery")[-1]["exact"]
    assert job.output().count("storage is slow") == 1, job.output()
    assert "has not answered" not in job.output()
    assert (job.shared / "checkpoints" / f"step-{STEPS:08}" / "COMMIT").exists()
    assert RunRecords([job.shared / "events.jsonl"]).refresh().steps.count >= STEPS

    assert digests(tmp_path, hosts) == unbroken(api, hosts)
