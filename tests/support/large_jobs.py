"""Runs scripts/largejob.py, and compares its results."""

import json
from pathlib import Path

from safetensors.torch import load_file

from holdfast.benchmarks.testing.final_state import differences

from support import jobs

SCRIPT = Path(jobs.__file__).parent / "scripts" / "largejob.py"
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


def assert_same(ended, reference, exports=("early", "model")):
    assert differences(ended.state(), reference.state()) == [], ended.err
    assert ended.told() == reference.told()[-len(ended.told()) :]
    for name in exports:
        (ours,), (theirs,) = ((one.folder / "out" / name).glob("*.safetensors") for one in (ended, reference))
        assert differences(load_file(ours), load_file(theirs)) == []


def lost(ended):
    return [event["rank"] for event in ended.events if event["event"] == "rank_lost"]
