"""A script that trains twice is one job: its second trainer survives failures as the first does."""

import json
from pathlib import Path

import pytest
import torch

from holdfast.launcher.records.files import open_run

from support import jobs
from support.loopback import LoopbackJob

ROOT = Path(__file__).resolve().parents[2]
TWICE = ROOT / "tests" / "support" / "scripts" / "twice.py"


def test_kills_between_two_trainers_and_in_the_second_leave_the_bits_of_one_process(tmp_path: Path) -> None:
    """The second trainer has one more layer, so layers move. A replacement runs the script from the top."""
    reference = jobs.reference(tmp_path / "reference", TWICE)
    folder = tmp_path / "job"
    # Before "commit", the copy of the previous step may be incomplete.
    faults = ["rank=1,step=6,at=commit,kind=kill", "rank=0,step=8,at=applied,kind=kill"]
    out = ("--out", str(folder / "out"), "--die", "0")
    run = jobs.job(folder, 2, TWICE, *out, faults=faults, options=("--checkpoint-dir", str(tmp_path / "saved")))
    assert run.code == 0, run.err
    assert run.started() == {0: 3, 1: 2}, run.err
    found, expected = run.state(), reference.state()
    assert found.keys() == expected.keys()
    assert [name for name in expected if not torch.equal(found[name], expected[name])] == []
    assert run.told(0) == run.told(1) == reference.told()
    formed = [(event.get("trainer", 1), event["resume_step"]) for event in run.events if event["event"] == "formed"]
    assert formed[0] == (1, 0)
    assert formed[-2:] == [(2, 5), (2, 7)], "the second trainer's steps are its own"
    caught = [(event["trainer"], event["rank"], event["step"]) for event in run.events if event["event"] == "caught_up"]
    assert set(caught[-2:]) == {(1, 1, 4), (1, 0, 4)}
    saved = {str(path.parent.relative_to(tmp_path / "saved")) for path in (tmp_path / "saved").rglob("COMMIT")}
    assert saved == {"step-00000004", "trainer-2/step-00000009"}
    written = [json.dumps(event) for event in run.events if event["event"] == "checkpoint_written"]
    assert len(written) == 2, written
    positions = open_run(str(folder)).model.steps.curve()["position"]
    assert list(positions) == list(range(1, 4 + 9 + 1)), "in a report the second trainer's steps follow the first's"


SHARDED = """
import os, pathlib, sys, torch, holdfast
torch.manual_seed(0)
data = torch.utils.data.TensorDataset(torch.randn(64, 16), torch.randn(64, 16))
layers, died = [torch.nn.Linear(16, 16) for _ in range(2)], pathlib.Path(sys.argv[2])
for number in (1, 2):
    trainer = holdfast.Trainer(
        layers=layers, loss=torch.nn.functional.mse_loss, data=data, optimizer=torch.optim.AdamW,
        stages=1, zero=int(sys.argv[1]), microbatches=2, microbatch_size=2,
    )
    for step in trainer.steps(until=4):
        if (number, step.number, trainer.rank) == (2, 3, 1) and not died.exists():
            died.touch()
            os.kill(os.getpid(), 9)
        step.run()
    print(f"after {number}: {hash(tuple(layers[0].weight.flatten().tolist()))}", flush=True)
"""


@pytest.mark.parametrize("zero", ["1", pytest.param("3", marks=pytest.mark.long)])
def test_a_replacement_has_the_complete_weights_of_a_finished_zero_trainer_on_several_hosts(zero, tmp_path):
    (script := tmp_path / "sharded.py").write_text(SHARDED)
    with LoopbackJob(tmp_path, 2) as job:
        for host in range(2):
            job.start(host, "--nproc-per-node", "1", str(script), zero, str(tmp_path / "died"))
        assert job.wait([0, 1], jobs.DEADLINE_S) == [0, 0], job.output()
        kept, replaced = ([one for one in job.output(host).splitlines() if one.startswith("after ")] for host in (0, 1))
    assert replaced == [kept[0], kept[0], kept[1]]
