"""`make gpu` runs and writes its result file, so that its first run on hardware does not fail on a typing error."""

import json
import subprocess
import sys
from pathlib import Path


def test_the_gpu_benchmark_writes_one_result_file(tmp_path, mock):
    results = tmp_path / "gpu.jsonl"
    command = [sys.executable, "-m", "holdfast.benchmarks.gpu", "--mib", "1", "--results", results]
    command += ["--tokens", "8", "--heads", "1", "-k", "test_the_transport_follows_the_device"]
    subprocess.run(command, cwd=Path(__file__).parents[2], check=True, timeout=300)
    found = {key: value for line in results.read_text().splitlines() for key, value in json.loads(line).items()}
    assert [test["outcome"] for test in found["tests"].values()] == ["passed"]
    assert found["copies"]["page_lock_s"] > 0
    assert found["communicator"]["first_message_s"] > 0
    assert found["machine"]["gpu"] == "Mock GPU"
    assert found["determinism"]["ratio"] > 0
