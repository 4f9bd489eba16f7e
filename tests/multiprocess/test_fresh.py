"""A script sees the same under `holdfast run` as under torchrun, and so does the fork that replaces its rank.

`observe.py` records everything that it can observe, and each recorded value is compared without being listed here.
Exit behaviour is compared in tests/unit/launcher/agent/forkserver/test_run_script.py.
"""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from support import jobs

SCRIPTS = Path(__file__).parents[1] / "support" / "scripts"
TORCHRUN = [sys.executable, "-m", "torch.distributed.run"]
HOLDFAST = [sys.executable, "-m", "holdfast.launcher.cli", "run"]
OURS = {
    "TORCH_DISABLE_SHARE_RDZV_TCP_STORE",
    "TORCHELASTIC_USE_AGENT_STORE",
    "MASTER_ADDR",
    "GLOO_SOCKET_IFNAME",
    "TORCH_NCCL_ASYNC_ERROR_HANDLING",
    "TORCH_NCCL_DUMP_ON_TIMEOUT",
    "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC",
}
"""Variables that differ, beside HOLDFAST_*: docs/reference/environment.md."""
PER_RUN = {"MASTER_PORT", "TORCHELASTIC_ERROR_FILE", "TORCHELASTIC_RUN_ID"}


def observed(folder: Path, launcher: list[str]) -> list[dict[str, Any]]:
    """What two ranks observe. Their arguments resemble the launcher's own options."""
    command = [*launcher, "--nproc-per-node", "2", str(SCRIPTS / "observe.py")]
    command += ["--checkpoint", "model.pt", "--standbys", "0", "-h"]
    under = ["/bin/sh", "-c", 'trap "" INT QUIT USR1; umask 027; ulimit -S -n 500; exec "$@"', "sh"]
    ended = jobs.execute(folder, [*under, *command], env={"PYTHONSAFEPATH": "", "TORCH_CPP_LOG_LEVEL": "ERROR"})
    assert ended.code == 0, ended.err
    return [json.loads((folder / f"seen-{rank}.json").read_text()) for rank in range(2)]


@pytest.mark.slow("two launchers, and processes that start as they do for users")
def test_a_rank_sees_what_it_sees_under_torchrun(tmp_path: Path) -> None:
    under_torchrun, under_holdfast = (observed(tmp_path, launcher) for launcher in (TORCHRUN, HOLDFAST))
    assert all(rank.pop("command").startswith("holdfast rank") for rank in under_holdfast)
    assert all(str(SCRIPTS) in rank.pop("command") for rank in under_torchrun)
    assert all(rank["meta path"].pop(0) == "_HookFinder" for rank in under_holdfast), "it waits for Hydra and Lightning"
    drawn = [rank.pop("drawn") for rank in (*under_torchrun, *under_holdfast)]
    for name in drawn[0]:
        assert len({one[name] for one in drawn}) == 4, f"{name}: each rank of each run draws its own"
    for expected, seen in zip(under_torchrun, under_holdfast, strict=True):
        for rank in (expected, seen):
            names = [name for name in rank["environment"] if name in OURS or name.startswith("HOLDFAST_")]
            for name in names:
                del rank["environment"][name]
            rank["environment"] |= dict.fromkeys(PER_RUN & rank["environment"].keys())
        assert seen == expected


CHOOSES = """
import json, os, random, subprocess, sys
getattr(os, "putenv")("OMP_NUM_THREADS", str(len(sys.argv) + 1))
from holdfast import protect
import numpy, torch
os.environ["TORCHINDUCTOR_MAX_" + "AUTOTUNE"] = "1"
os.environ["ATEN_CPU_CAPABILITY"] = "default"
import torch._inductor.config as config

chosen = [torch.get_num_threads(), config.max_autotune, torch.backends.cpu.get_cpu_capability()]
chosen.append(os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"])
chosen.append(subprocess.getoutput("echo $HOLDFAST_OWNER").endswith("chooses.py"))
print(json.dumps([chosen, hash("text"), random.random(), numpy.random.rand(), torch.rand(1).item()]))
for step in protect(torch.nn.Linear(1, 1)).steps(until=6):
    if step == 3 and os.environ["HOLDFAST_INCARNATION"] == "0":
        os.kill(os.getpid(), 9)
"""
PATIENT = """
from holdfast.launcher import cli
from holdfast.launcher.agent.ranks import spawner

spawner.import_patience_s = lambda *_: 200.0
cli.command()
"""
"""`holdfast`, but a recovery waits for the fork server even if its imports take longer than the first rank's did."""


@pytest.mark.slow("processes start as they do for users")
def test_a_fork_has_the_settings_and_the_random_numbers_of_the_fresh_rank_that_it_replaces(tmp_path: Path) -> None:
    (tmp_path / "chooses.py").write_text(CHOOSES)
    options = ["--standalone", "--protect", "--events", "events.jsonl"]
    command = ["env", sys.executable, "-c", PATIENT, "run", *options, "chooses.py"]
    ended = jobs.execute(tmp_path, command, env={"OMP_NUM_THREADS": "1", "MKL_DYNAMIC": "false"})
    assert ended.code == 0, ended.err
    events = map(json.loads, (tmp_path / "events.jsonl").read_text().splitlines())
    assert [event["source"] for event in events if event["event"] == "rank_started"] == ["fresh", "standby"]
    first, second = map(json.loads, ended.out.splitlines())
    assert first[0] == [2, True, "DEFAULT", "3", True]
    assert second == first


ENDS_IN_CPP = """
import atexit, os, sys
from holdfast.launcher import cli

class Thread:
    def __del__(self, abort=os.abort): abort()

held, sys.argv[1:], cli.main = Thread(), ["run"], lambda: 75
atexit.register(print, "tidied up")
cli.command()
"""


def test_an_agent_has_the_exit_code_of_its_job_although_the_teardown_of_the_interpreter_would_abort() -> None:
    ended = subprocess.run([sys.executable, "-c", ENDS_IN_CPP], capture_output=True, text=True, timeout=240)
    assert (ended.returncode, ended.stdout) == (75, "tidied up\n"), ended.stderr


SLOW_AGENT = """
import sys
from holdfast.launcher import cli
from holdfast.launcher.agent import torch_compat

def wrap_process_start(start, wrap=torch_compat.wrap_process_start):
    return wrap(lambda *args, **kwargs: (start(*args, **kwargs), sys.stdin.read())[0])

torch_compat.wrap_process_start = wrap_process_start
cli.command()
"""


def test_a_job_under_nohup_outlives_its_terminal_and_still_handles_an_interrupt(tmp_path: Path) -> None:
    """The job starts as it would in the background of a shell, with SIGINT ignored.

    The signals arrive when the rank already runs, but torch has not yet recorded its process. The rank sleeps in
    pieces, because Python does not act on a signal that arrives just before a sleep begins until that sleep ends.
    """
    (tmp_path / "wait.py").write_text(
        "import time\ntry: print('ready', flush=True); [time.sleep(0.1) for _ in range(6000)]\n"
        "except KeyboardInterrupt: open('saved', 'w').write('x')"
    )
    under = ["/bin/sh", "-c", 'trap "" HUP INT; exec "$@"', "sh"]
    command = [*under, sys.executable, "-c", SLOW_AGENT, "run", "--nproc-per-node", "1", "wait.py"]
    environment = {**os.environ, "XDG_RUNTIME_DIR": str(tmp_path), "PYTHONSAFEPATH": "1"}
    with subprocess.Popen(
        command, cwd=tmp_path, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True
    ) as job:
        assert job.stdout is not None
        try:
            assert job.stdout.readline() == b"ready\n"
            job.send_signal(signal.SIGHUP)
            job.send_signal(signal.SIGINT)
            job.stdin.close()
            assert job.wait(jobs.DEADLINE_S) == 1
        finally:
            job.kill()
    assert (tmp_path / "saved").read_text() == "x", "the rank heard it, and could save"
