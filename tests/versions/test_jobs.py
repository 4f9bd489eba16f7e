"""Real jobs recover, resume and convert on the oldest and the newest torch, which `make test-versions` installs.

The launcher and the runtime use parts of torch that change between releases: the elastic agent, DDP's reducer, DTensor,
and DCP's metadata.
"""

import pytest
import torch
import torch.distributed.checkpoint as dcp

from holdfast.benchmarks.testing.final_state import differences
from holdfast.ckpt.cli import main
from holdfast.ckpt.tensors import load

from support import jobs, protect_jobs

pytestmark = [
    pytest.mark.slow("real jobs"),
    pytest.mark.filterwarnings("ignore::UserWarning"),
]
SCRIPT = protect_jobs.SCRIPTS / "hostjob.py"


def ckpt(*words):
    return main([str(word) for word in words])


@pytest.fixture(scope="module")
def uninterrupted(tmp_path_factory):
    return jobs.reference(tmp_path_factory.mktemp("reference"), SCRIPT, "--steps", "10").state()


@pytest.fixture(scope="module")
def stopped(tmp_path_factory):
    """A pipeline that lost a rank, and saved a checkpoint after 6 steps."""
    folder, options = tmp_path_factory.mktemp("stopped"), ("--checkpoint-dir", "saved")
    ended = jobs.job(folder, 2, SCRIPT, "--steps", "6", "--out", "out", faults=["rank=1,step=3"], options=options)
    assert (ended.code, ended.started()) == (0, {0: 1, 1: 2}), ended.err
    return ended


def test_a_trainer_survives_a_kill_and_resumes_in_another_layout(uninterrupted, stopped, tmp_path):
    arguments = ("--steps", "10", "--stages", "1", "--replicas", "2", "--out", "out")
    options = ("--resume", str(stopped.folder / "saved/step-00000006"))
    ended = jobs.job(tmp_path, 2, SCRIPT, *arguments, faults=["rank=0,step=8"], options=options)
    assert (ended.code, ended.started()) == (0, {0: 2, 1: 1}), ended.err
    assert "step 6\n" not in ended.out
    assert differences(ended.state(), uninterrupted) == []


@pytest.mark.parametrize("arguments", [(), ("--sharded",)], ids=["DDP", "FSDP2"])
def test_a_protected_script_survives_a_kill_and_resumes_from_a_checkpoint(arguments, tmp_path):
    def run(name, *options, end=()):
        (tmp_path / name).mkdir()
        return protect_jobs.run(tmp_path / name, *options, ranks=2, arguments=(*arguments, *end))

    expected, saved = run("uninterrupted"), str(tmp_path / "saved")
    fault = "rank=1,step=9,at=backward,kind=kill"
    first = run("first", "--checkpoint-dir", saved, "--faults", fault, end=("--end", "30"))
    assert len(first.of("recovery")) == 1
    resumed = run("resumed", "--resume", f"{saved}/step-00000030")
    assert "step 30" in resumed.output
    assert protect_jobs.different(resumed.states, expected.states) == []


@pytest.mark.filterwarnings("ignore:torch.distributed is")  # torch 2.6 has no argument `no_dist`
def test_torch_loads_a_converted_checkpoint_and_holdfast_reads_what_torch_saves(stopped, tmp_path):
    assert ckpt("convert", stopped.folder / "saved", tmp_path / "dcp", "--to", "dcp", "--allow-lossy") == 0
    weights = load(stopped.folder / "saved")
    loaded = {name: torch.zeros_like(tensor) for name, tensor in weights.items()}
    dcp.load({"model": loaded}, checkpoint_id=tmp_path / "dcp")
    assert weights
    assert differences(loaded, weights) == []
    dcp.save({"model": loaded}, checkpoint_id=tmp_path / "again")
    assert ckpt("convert", tmp_path / "again", tmp_path / "universal") == 0
    assert differences(load(tmp_path / "universal"), weights) == []
