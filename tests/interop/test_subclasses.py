"""Jobs with torchao's tensor subclasses end with torchrun's bits after a kill and a resume."""

import sys
from pathlib import Path

import pytest

from support import jobs, warm

pytest.importorskip("torchao", reason="torchao is not installed: make test-interop")
pytestmark = pytest.mark.slow("three jobs")
SCRIPT = Path(jobs.__file__).parent / "scripts" / "quantized.py"
IMAGE = {warm.MODULES: "torchao.optim,torchao.float8,torchao.prototype.quantized_training"}


def results(folder):
    return {path.name: path.read_text() for path in folder.glob("result-*")}


def train(folder, kind, layout, steps, *options, ranks=2, faults=None):
    options = ("--lease-min", "30", *options)
    return jobs.job(folder, ranks, SCRIPT, kind, layout, str(steps), faults=faults, options=options, env=IMAGE)


@pytest.mark.parametrize(
    ("kind", "layout", "every"),
    [
        ("8-bit", "ddp", "auto"),
        ("8-bit", "fsdp", "1"),
        ("4-bit", "ddp", "1"),
        ("float8", "fsdp", "1"),
        ("frozen int8", "alone", "1"),
        ("int8 training", "alone", "1"),
        ("8-bit", '{"stages": 2}', "1"),
        ("8-bit", '{"stages": 1, "zero": 1}', "1"),
    ],
)
def test_a_job_keeps_its_bits_through_a_kill_and_a_resume(tmp_path, kind, layout, every):
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    plain = jobs.execute(tmp_path / "plain", [*command, str(SCRIPT), kind, layout, "9", "--plain"], env=IMAGE)
    assert plain.code == 0, plain.err
    saved = str(tmp_path / "saved")
    options = ("--snapshot-every", every, "--checkpoint-dir", saved)
    first = train(tmp_path / "first", kind, layout, 6, *options, faults=["rank=1,step=4"])
    assert (first.code, first.started()[1]) == (0, 2), first.err
    assert "NOT exact" not in first.err
    resumed = train(tmp_path / "resumed", kind, layout, 9, "--resume", saved)
    assert resumed.code == 0, resumed.err
    assert [event["resume_step"] for event in resumed.events if event["event"] == "formed"] == [6]
    assert results(resumed.folder) == results(plain.folder) != {}


def test_sharded_quantized_state_refuses_another_number_of_ranks(tmp_path):
    saved = str(tmp_path / "saved")
    assert train(tmp_path / "first", "8-bit", "fsdp", 3, "--checkpoint-dir", saved).code == 0
    resumed = train(tmp_path / "resumed", "8-bit", "fsdp", 6, "--resume", saved, ranks=1)
    assert resumed.code == 2, resumed.err
    assert "cannot be divided in another way" in resumed.errors[0]
