"""protect() with DDP and with FSDP2 on three hosts, under every kind of fault of `holdfast chaos`.

HOLDFAST_LONG=N gives one fault of each kind, and another round for each ten of N. CHAOS_SEED picks their order.
"""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from holdfast.launcher.trial.faults.namespaces import EmulatedHosts
from holdfast.launcher.trial.faults.schedule import KINDS, ON_REQUEST

from support import jobs
from support.protect_jobs import SCRIPTS, different, left_in

HOLDFAST = [sys.executable, "-m", "holdfast.launcher.cli"]
HOSTS = 3
ALL = sorted(set(KINDS) - set(ON_REQUEST))
ROUNDS = 1 + int(os.environ.get("HOLDFAST_LONG", "0")) // 10
STEPS = 700 * ROUNDS
"""Of 0.3 s each while faults come, so that the job outlasts them."""

pytestmark = [
    pytest.mark.skipif(shutil.which("cc") is None, reason="needs a C compiler"),
]


def script(folder: Path, variant: list[str]) -> list[str]:
    (folder / "out").mkdir(parents=True)
    for rank in range(HOSTS):  # a script that writes to a full disk fails by itself
        (folder / "out" / f"told{rank}").symlink_to(os.devnull)
    return [str(SCRIPTS / "ddpjob.py"), "--steps", str(STEPS), "--out", str(folder / "out"), *variant]


def under_chaos(folder: Path, options: list[str], variant: list[str]) -> tuple[int, str]:
    """Return the exit code and the output. Steps stop sleeping once the last fault is over."""
    command = [*HOLDFAST, "chaos", "--json", "chaos.json", *options, "--", *HOLDFAST, "run", "--events", "events.jsonl"]
    command += ["--lost-host", "wait", "--checkpoint-dir", "ckpt", "--checkpoint-every", "5"]
    command += [*script(folder, variant), "--until", str(folder / "hurry")]
    with (
        (folder / "output").open("w", buffering=1) as log,
        subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as chaos,
    ):
        try:
            for line in chaos.stdout:
                log.write(line)
                if "[chaos] no more faults" in line:
                    (folder / "hurry").touch()
        except BaseException:
            chaos.terminate()
            raise
    return chaos.returncode, (folder / "output").read_text()


@pytest.mark.slow("four faults, and an unbroken run")
def test_full_descriptors_a_full_disk_a_clock_step_and_a_kill_change_no_bit(tmp_path: Path) -> None:
    variant = ["--steps", "120"]
    unbroken = jobs.execute(tmp_path / "unbroken", [*HOLDFAST, "run", *script(tmp_path / "unbroken", variant)])
    assert unbroken.code == 0, unbroken.err
    trace = tmp_path / "trace.csv"
    trace.write_text("0,fd-full,0,2\n1,disk-full,0,1\n2,clock-step,0,0.3\n3,kill,0\n")
    folder = tmp_path / "chaos"
    code, output = under_chaos(folder, ["--trace", str(trace)], variant)
    assert code == 0, output
    faults = json.loads((folder / "chaos.json").read_text())["faults"]
    assert [(fault["survived"], fault["generations"] > 0) for fault in faults] == [(True, False)] * 3 + [(True, True)]
    ours, theirs = (left_in(path / "out", 1, output, []) for path in (folder, unbroken.folder))
    assert different(ours.states, theirs.states) == [], output


@pytest.mark.long
@pytest.mark.skipif(EmulatedHosts.available() is not None, reason=f"no namespaces: {EmulatedHosts.available()}")
@pytest.mark.slow("sixteen faults, one after the other")
@pytest.mark.parametrize("variant", [[], ["--sharded"]], ids=["DDP", "FSDP2"])
def test_the_final_state_equals_that_of_an_uninterrupted_run(variant: list[str], tmp_path: Path) -> None:
    command = [*HOLDFAST, "run", "--nproc-per-node", str(HOSTS), *script(tmp_path / "unbroken", variant)]
    unbroken = jobs.execute(tmp_path / "unbroken", command, deadline_s=jobs.DEADLINE_S * ROUNDS)
    assert unbroken.code == 0, unbroken.err

    folder, seed = tmp_path / "chaos", int(os.environ.get("CHAOS_SEED", len(variant)))
    options = f"--hosts {HOSTS} --kinds all --count {ROUNDS * len(ALL)} --every 1s --hold 3s --seed {seed}"
    code, output = under_chaos(folder, options.split(), variant)
    assert code == 0, output
    report = json.loads((folder / "chaos.json").read_text())
    assert sorted(one["fault"]["kind"] for one in report["faults"] if one["survived"]) == sorted(ALL * ROUNDS), output

    ours, theirs = (left_in(one / "out", HOSTS, output, []) for one in (folder, unbroken.folder))
    assert different(ours.states, theirs.states) == [], output
    assert ours.seen == theirs.seen, "the losses and the samples of every step"
    assert (folder / "ckpt" / f"step-{STEPS:08}" / "COMMIT").exists()
