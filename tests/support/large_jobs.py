"""Runs scripts/largejob.py, and compares its results."""

import json
import signal
from pathlib import Path

from safetensors.torch import load_file

from holdfast.benchmarks.testing.final_state import differences
from holdfast.launcher.coordinator_client import ControlClient

from support import jobs
from support.loopback import LoopbackJob
from support.waiting import wait_for

SCRIPT = Path(jobs.__file__).parent / "scripts" / "largejob.py"
TOKEN = "5ec2e7" * 6
RESIZED_STEPS = 14
EXPERTS = {"expert_slices": 8, "microbatches": 5}
SLICES = {"tensor_slices": 4}
LAYOUTS = {
    "TP2xPP2": SLICES | {"tensor_parallel": 2, "stages": 2},
    "TP2xZeRO3": SLICES | {"tensor_parallel": 2, "zero": 3},
    "TP2xZeRO1": SLICES | {"tensor_parallel": 2, "stages": 1, "zero": 1},
    "TP2xDP2": SLICES | {"tensor_parallel": 2, "stages": 1},
    "TP4": SLICES | {"tensor_parallel": 4},
    "ZeRO3": SLICES | {"zero": 3},
    "ZeRO2": SLICES | {"zero": 2},
}


def run(folder, ranks, config, *arguments, options=(), faults=()):
    arguments += ("--config", json.dumps(config), "--out", str(folder / "out"))
    ended = jobs.job(folder, ranks, SCRIPT, *arguments, options=options, faults=faults)
    assert ended.code == 0, ended.err
    return ended


def kills(layout):
    """A kill inside each kind of collective of a layout, each in another rank and step."""
    config = LAYOUTS[layout]
    points = ["slices-forward", "slices-backward"] * ("tensor_parallel" in config)
    points += {0: ["exchange"], 1: ["exchange", "gather"], 2: ["scatter", "gather"]}[min(2, config.get("zero", 0))]
    return [f"rank={3 - index},step={3 + index},at={point}" for index, point in enumerate(points)]


def lose_a_host(folder, monkeypatch, config, *arguments):
    monkeypatch.setenv("HOLDFAST_TOKEN", TOKEN)
    hurry = folder / "hurry"
    command = ("--nproc-per-node", "2", str(SCRIPT), *arguments)
    command += ("--config", json.dumps(config), "--slow-until", str(hurry), "--out", str(folder / "out"))
    with LoopbackJob(folder, 2) as job:
        for host in range(2):
            job.start(host, *command)
        wait_for(lambda: job.events("protected"), jobs.DEADLINE_S)
        with ControlClient(job.events("coordinator_started")[0]["address"], TOKEN) as client:
            wait_for(lambda: client.status(10.0)["redundancy"]["protected_step"] >= 2, jobs.DEADLINE_S)
        job.send(job.processes(1, "host"), signal.SIGKILL)
        hurry.touch()
        assert job.wait([0], jobs.DEADLINE_S) == [0], job.output()
        assert job.events("host_lost"), job.output()
        assert job.events("recovery")[0]["resume_step"] >= 2
    return jobs.Ended(0, "", "", [], folder)


def resize_with_kills(folder, config, *arguments):
    """Go from four ranks to three, two and four, with a kill inside each exchange of tokens and during a move."""
    points = {2: "dispatch-forward", 3: "combine-forward", 7: "dispatch-backward", 10: "combine-backward"}
    faults = [*(f"rank=1,step={step},at={point}" for step, point in points.items()), "rank=2,at=move"]
    orders = json.dumps({5: "gone 3", 8: "gone 2", 11: "back 2,back 3,await 2,await 3"})
    options = ("--min-ranks", "2", "--max-restarts", "20")
    ended = run(folder, 4, config, *arguments, "--orders", orders, options=options, faults=faults)
    formed = [event["stages"] for event in ended.events if event["event"] == "formed" and "stages" in event]
    sizes = [len(stages[0][1]) if stages else 4 for stages in formed]
    assert ([*dict.fromkeys(sizes)], sizes[-1]) == ([3, 2, 4], 4), ended.err
    assert sorted(lost(ended)) == [1, 1, 1, 1, 2, 2, 3], ended.err
    return ended


def assert_same(ended, reference, exports=("early", "model")):
    assert differences(ended.state(), reference.state()) == [], ended.err
    assert ended.told() == reference.told()[-len(ended.told()) :]
    for name in exports:
        (ours,), (theirs,) = ((one.folder / "out" / name).glob("*.safetensors") for one in (ended, reference))
        assert differences(load_file(ours), load_file(theirs)) == []


def lost(ended):
    return [event["rank"] for event in ended.events if event["event"] == "rank_lost"]
