"""`holdfast bench gpu` runs all its parts at a tiny size, so that a GPU's minutes are not spent on its own faults."""

import subprocess
import sys
from pathlib import Path

import pytest

from holdfast.benchmarks.testing.report import lines

pytestmark = pytest.mark.slow("several jobs that import transformers")


def bench(folder, *parts):
    """Returns the figures by their names and sides, and the outcomes of the tests."""
    results = folder / "gpu.jsonl"
    command = [sys.executable, "-m", "holdfast.benchmarks", "gpu", "--size", "tiny", "--results", results]
    command += ["--rounds", "2", "--snapshots", "1", "--snapshot-every", "10", "--only", *parts]
    command += ["-k", "test_the_transport_follows_the_device"]
    subprocess.run(command, cwd=Path(__file__).parents[2], check=True, timeout=1100)
    written = lines(results)
    assert written[1]["machine"]["gpu"] == "Mock GPU"
    found = {(line["figure"], line.get("system", line.get("queues"))): line for line in written if "figure" in line}
    for recovery in (line for line in found.values() if line["figure"] == "recovery"):
        assert recovery["steps"] >= 6  # five are repeated
        assert min(recovery["parts_s"].values()) >= 0
    return found, [line["outcome"] for line in written if "test" in line]


def figures_of(api):
    return {(figure, api) for figure in ("step", "stall", "recovery")}


def test_an_own_loop_is_compared_with_dcp_and_ends_with_torchruns_bits(tmp_path, mock):
    found, _ = bench(tmp_path, "dcp", "protect", "exactness")
    assert found.keys() == {*figures_of("protect"), ("stall", "dcp"), ("recovery", "dcp"), ("exactness", None)}
    exactness = found["exactness", None]
    assert (exactness["resumed_from"], exactness["weights"]["holdfast"]) == (8, exactness["weights"]["torchrun"])


def test_both_trainers_the_device_and_the_tests_are_written_to_one_file(tmp_path, mock):
    found, outcomes = bench(tmp_path, "transformers", "trainer", "device", "tests")
    assert outcomes == ["passed"]
    assert found.keys() == {
        *figures_of("transformers"),
        *figures_of("trainer"),
        *(("overlap", queues) for queues in ("default", "one")),
        *((figure, None) for figure in ("determinism", "copies", "communicator", "freeing")),
    }
