"""A job loads only the parts of Holdfast that it uses, and replaces only the names that the table of patches lists."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from holdfast.launcher.agent.forkserver import server
from holdfast.runtime.base.compat import patch_table
from holdfast.runtime.protect.frameworks import tables

from support import warm

RUN = (sys.executable, "-m", "holdfast.launcher.cli", "run")
SCRIPT = Path(__file__).parents[1] / "support" / "scripts" / "loaded.py"
PARTS = (
    *("runtime.trainer", "runtime.foreign", "benchmarks"),
    *("ckpt.formats", "ckpt.cli", "ckpt.tensors", "ckpt.universal.mapping", "ckpt.universal.tools"),
    *("launcher.trial", "launcher.doctor", "launcher.observe", "launcher.goodput_model"),
)


def run(folder, *arguments):
    """What each process of the ranks has loaded, and the modules that any process of the job has imported."""
    command = [*RUN, *map(str, arguments)]
    variables = {"PYTHONPROFILEIMPORTTIME": "1", "HOLDFAST_REPORT": "0"}
    ended = subprocess.run(command, cwd=folder, env=os.environ | variables, capture_output=True, text=True, timeout=600)
    lines = ended.stderr.splitlines()
    assert ended.returncode == 0, [line for line in lines if "import time:" not in line]
    imported = {line.rpartition("|")[2].strip() for line in lines if "import time:" in line}
    return {path.stem: json.loads(path.read_text()) for path in folder.glob("rank-*.json")}, imported


@pytest.mark.slow("starts a job from fresh interpreters")
def test_a_protected_loop_needs_only_the_core_to_recover_and_resume(tmp_path):
    saving = ("--standalone", "--nproc-per-node", "2", "--checkpoint-dir", "saved")
    first = warm.Popen([*RUN, *saving, str(SCRIPT), "protect", "2"], cwd=tmp_path)
    assert first.wait(600) == 0
    fault = ("--faults", "rank=1,step=4,at=commit,kind=kill")
    for path in tmp_path.glob("rank-*.json"):
        path.unlink()
    processes, imported = run(tmp_path, *saving, *fault, "--warm-standbys", "--resume", "latest", SCRIPT, "protect", 6)
    assert processes["rank-1-1"]["first step"] > 2
    imported = imported.union(*(process["modules"] for process in processes.values()))
    assert "holdfast.launcher.agent.host" in imported
    assert [name for name in imported if name.startswith(tuple(f"holdfast.{part}" for part in PARTS))] == []
    patches = (*patch_table.PATCHES, *tables.PATCHES)
    listed = {target.rpartition(".")[2] for patch in patches for target in patch.targets.split()}
    patched = {path for process in processes.values() for path in process["patched"]}
    assert "torch.distributed.distributed_c10d._new_process_group_helper" in patched
    assert [path for path in patched if path.rpartition(".")[2] not in listed] == []


def test_without_heuristics_a_rank_loads_none_of_their_code_and_has_none_of_their_patches(tmp_path, monkeypatch):
    options = ("--standalone", "--heuristics", "off", "--standbys", "0")  # The rank is a fresh interpreter.
    warm.run([*RUN, *options, str(SCRIPT), "protect", "6"], cwd=tmp_path)
    rank = json.loads((tmp_path / "rank-0-0.json").read_text())
    monkeypatch.setenv("HOLDFAST_HEURISTICS", "off")
    imported = {*rank["modules"], *server._own_modules()}  # A replacement also has those of the fork server.
    assert [name for name in imported if name.startswith("holdfast.runtime.heuristics")] == []
    assert [name for name in imported if re.fullmatch(r"holdfast.*\.forms\.(deepspeed|megatron)\..*", name)] == []
    assert 10_000 < rank["lines"] <= 57_000
    of_heuristics = [patch for patch in patch_table.PATCHES if patch.source.startswith("runtime/heuristics/")]
    targets = tuple(f".{target}" for patch in of_heuristics for target in patch.targets.split())
    assert ".torch.save" in targets
    assert [path for path in rank["patched"] if f".{path}".endswith(targets)] == []


@pytest.mark.slow("starts a job from fresh interpreters")
def test_the_standbys_of_a_trainer_have_its_modules(tmp_path):
    processes, _ = run(tmp_path, "--standalone", "--nproc-per-node", 2, SCRIPT, "trainer", 6)
    assert not processes["rank-0-0"]["had Trainer"]
    assert next(process for name, process in processes.items() if name.startswith("rank-1"))["had Trainer"]
