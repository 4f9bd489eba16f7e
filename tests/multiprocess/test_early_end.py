"""A rank is replaced at both ends of a Trainer's loop: before the first snapshot, and after a `break`."""

from pathlib import Path

import pytest
import torch

from holdfast.ckpt.tensors import load

from support import jobs
from support.loopback import LoopbackJob

SCRIPT = Path(__file__).resolve().parents[1] / "support" / "scripts" / "leaving.py"


@pytest.fixture(scope="module")
def expected(tmp_path_factory):
    return torch.load(jobs.reference(tmp_path_factory.mktemp("alone"), SCRIPT).folder / "out" / "model.pt")


@pytest.mark.parametrize(
    ("ranks", "arguments", "faults"),
    [
        (3, "--die body-1 save-0", ["rank=2,at=restore"]),
        pytest.param(2, "--stored --die body-1", ["rank=0,at=restore"], marks=pytest.mark.long),
        pytest.param(1, "--die save-0", [], marks=pytest.mark.long),
        pytest.param(2, "--abrupt", [], marks=pytest.mark.long),
    ],
)
def test_the_model_of_the_last_step_is_saved(ranks, arguments, faults, expected, tmp_path):
    ended = jobs.job(tmp_path, ranks, SCRIPT, *arguments.split(), faults=faults)
    assert ended.code == 0, ended.err
    torch.testing.assert_close(torch.load(tmp_path / "out" / "model.pt"), expected, rtol=0, atol=0)


@pytest.mark.parametrize("zero", [pytest.param("0", marks=pytest.mark.long), "1"])
def test_changes_to_the_model_after_a_break_do_not_reach_the_checkpoint(zero, expected, tmp_path):
    options = ("--snapshot-every", "4", "--checkpoint-dir", "saved")
    ended = jobs.job(tmp_path, 2, SCRIPT, "--prune", "--zero", zero, options=options)
    assert ended.code == 0, ended.err
    torch.testing.assert_close(load(tmp_path / "saved"), expected, rtol=0, atol=0)


def test_an_error_in_the_body_leaves_no_snapshot_of_its_changes(expected, tmp_path):
    ended = jobs.job(tmp_path, 1, SCRIPT, "--error=once", "--zero", "0", options=("--snapshot-every", "2"))
    assert ended.code == 0, ended.err
    torch.testing.assert_close(torch.load(tmp_path / "out" / "model.pt"), expected, rtol=0, atol=0)


@pytest.mark.long
def test_an_error_after_a_step_is_not_passed_over(tmp_path):
    ended = jobs.job(tmp_path, 1, SCRIPT, "--error=always", "--zero", "0", options=("--snapshot-every", "1"))
    assert ended.code == 1, ended.err
    assert "raised the same error again after step 2" in ended.err


@pytest.mark.long
def test_a_rank_that_leaves_alone_fails_the_job(tmp_path):
    ended = jobs.job(tmp_path, 2, SCRIPT, "--stays", "0")
    assert ended.code == 1, ended.err
    assert "rank 1 exited with code 0 after step 5" in ended.err


@pytest.mark.long
def test_rank_0_saves_the_weights_of_other_hosts_if_it_is_replaced_after_a_complete_loop(expected, tmp_path):
    command = ("--nproc-per-node", "1", str(SCRIPT), "--steps", "5", "--die", "save-0", "--out", str(tmp_path / "out"))
    with LoopbackJob(tmp_path, 2) as job:
        for host in range(2):
            job.start(host, *command)
        assert job.wait([0, 1], jobs.DEADLINE_S) == [0, 0], job.output()
        assert job.events("rank_lost"), job.output()
    torch.testing.assert_close(torch.load(tmp_path / "out" / "model.pt"), expected, rtol=0, atol=0)
