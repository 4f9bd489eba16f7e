"""`holdfast bench gpu` runs all its parts at a tiny size, so that a GPU's minutes are not spent on its own faults."""

import subprocess
import sys
from pathlib import Path

import pytest

from holdfast.benchmarks.testing.report import lines

APIS = ("protect", "transformers", "trainer")


@pytest.mark.slow("nine jobs that import transformers")
def test_the_gpu_benchmark_writes_all_its_figures_to_one_file(tmp_path, mock):
    results = tmp_path / "gpu.jsonl"
    command = [sys.executable, "-m", "holdfast.benchmarks", "gpu", "--size", "tiny", "--results", results]
    command += ["--rounds", "2", "--snapshots", "1", "--snapshot-every", "10"]
    command += ["-k", "test_the_transport_follows_the_device"]
    subprocess.run(command, cwd=Path(__file__).parents[2], check=True, timeout=1100)
    written = lines(results)
    found = {(line["figure"], line.get("system", line.get("queues"))): line for line in written if "figure" in line}
    assert written[1]["machine"]["gpu"] == "Mock GPU"
    assert [line["outcome"] for line in written if "test" in line] == ["passed"]
    assert found.keys() == {
        *(("step", api) for api in APIS),
        *((figure, system) for figure in ("stall", "recovery") for system in (*APIS, "dcp")),
        *(("overlap", queues) for queues in ("default", "one")),
        *((figure, None) for figure in ("determinism", "exactness", "copies", "communicator", "freeing")),
    }
    for system in (*APIS, "dcp"):
        recovery = found["recovery", system]
        assert recovery["steps"] >= 6  # five are repeated
        assert min(recovery["parts_s"].values()) >= 0
    exactness = found["exactness", None]
    assert (exactness["resumed_from"], exactness["weights"]["holdfast"]) == (8, exactness["weights"]["torchrun"])
