"""One process or host is killed or frozen while a job starts: the job recovers, or every host exits with a reason.

A few combinations run always; HOLDFAST_LONG adds a sample of all others, and STARTUP_FAULTS=all runs every one.
"""

from __future__ import annotations

import itertools
import os
import random
import signal
import sys
from pathlib import Path

import psutil
import pytest

HELPERS = Path(__file__).resolve().parents[1] / "helpers"
sys.path.insert(0, str(HELPERS))

from hosts import wait_for  # noqa: E402
from loopback import LoopbackJob  # noqa: E402

DEADLINE_S = 150.0
GATE = (HELPERS / "scripts" / "startup_gate.py").read_text()
SCRIPTS = {"trainer": "hostjob.py", "protect": "ddpjob.py"}
STAGES = ("services", "zygote", "script")
"""The victim's host has just begun to start its services; its zygote imports; its rank has not yet protected itself."""
VICTIMS = ("host", "agent", "coordinator", "manager", "protector", "zygote", "rank")
ALL = [
    "-".join(case)
    for case in itertools.product(SCRIPTS, STAGES, VICTIMS, ("first", "second"), ("killed", "frozen"))
    if (case[2] != "rank" or case[1] == "script") and (case[2] != "zygote" or case[1] == "zygote")
]
ALWAYS = {
    "trainer-zygote-host-second-killed": 0,
    "trainer-script-coordinator-first-killed": 0,
    "trainer-script-rank-second-frozen": 0,
    "protect-script-host-second-killed": 75,
    "trainer-services-host-first-frozen": 75,
}
"""With the exit code of the hosts that are left."""
MORE = ALL if os.environ.get("STARTUP_FAULTS") else random.Random(0).sample(ALL, 8 * ("HOLDFAST_LONG" in os.environ))


def start(job: LoopbackJob, script: str, stage: str, victim: int) -> Path:
    """Start two hosts, and return the file that holds the victim's back at that stage for as long as it exists."""
    text = (HELPERS / "scripts" / SCRIPTS[script]).read_text()
    main = 'if __name__ == "__main__":'
    (job.folder / "train.py").write_text(text.replace(main, GATE + main) if stage == "script" else text)
    options = ["--host-wait", "8", "--host-lease", "6"]
    gate = job.folder / f"host{victim}" / "gate"
    gate.parent.mkdir()
    if stage != "services":
        gate.touch()
    for host in range(2):
        preload = ["--preload", "startup_gate"] if (host, stage) == (victim, "zygote") else []
        arguments = [str(job.folder / "train.py"), "--steps", "6", "--out", str(job.folder / "out")]
        job.start(host, *options, *preload, *arguments)
    return gate


@pytest.mark.slow("two hosts start, and deadlines run out")
@pytest.mark.parametrize("case", dict.fromkeys([*ALWAYS, *MORE]))
def test_a_single_fault_during_the_start_up_ends_in_a_recovery_or_an_exit_with_a_reason(
    case: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script, stage, what, which, how = case.split("-")
    victim = ("first", "second").index(which)
    if stage == "zygote":
        monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(HELPERS / "scripts"), os.environ.get("PYTHONPATH", "")]))
    with LoopbackJob(tmp_path, 2) as job:
        gate = start(job, script, stage, victim)
        waits = gate.with_name("waits")
        if stage == "services":
            first = "coordinator" if what in ("host", "agent") else what
            wait_for(lambda: job.processes(victim, first), DEADLINE_S, f"the {first}")
        else:
            wait_for(lambda: waits.exists() and len(job.events("host_joined")) == 2, DEADLINE_S, "the gate")
        if stage != "services" and script == "trainer":
            wait_for(lambda: job.events("fence"), DEADLINE_S, "the other host's rank")
        gated = what in ("rank", "zygote")
        struck = [psutil.Process(int(waits.read_text()))] if gated else job.processes(victim, what)
        assert struck
        job.send(struck, signal.SIGKILL if how == "killed" else signal.SIGSTOP)
        gate.unlink(missing_ok=True)
        left = [host for host in range(2) if host != victim or what not in ("host", "agent")]
        codes = job.wait(left, DEADLINE_S)
        said = [[line for line in job.output(host).splitlines() if "holdfast: error:" in line] for host in left]
        print("OUTCOME", case, codes, said)
        # A rank that dies before protect(), also of a broken process group, fails its host as under torchrun.
        rank_fails = what == "rank" or (script == "protect" and what in ("host", "agent"))
        for code, lines in zip(codes, said, strict=True):
            assert (code, len(lines)) in [(0, 0), (75, 1), *([(1, 1)] if rank_fails else [])], job.output()
        assert case not in ALWAYS or set(codes) == {ALWAYS[case]}, job.output()
        if 0 in codes:
            assert len([*(tmp_path / "out").glob("*.json")]) == 2, "both ranks have trained to the end"
