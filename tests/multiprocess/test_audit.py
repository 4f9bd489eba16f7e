"""protect() jobs under --audit-every, on devices that compute wrong products."""

from pathlib import Path

import pytest
import torch

from holdfast.ckpt.saver.step_selection import committed_steps
from holdfast.ckpt.tensors import load

from support import audited_jobs as audited
from support import jobs
from support.audited_jobs import AUDIT, SCRIPT, fields, under_torchrun
from support.wrong_products import DAMAGES

pytestmark = pytest.mark.slow("jobs with several restarts")


def test_wrong_products_are_redone_and_a_device_that_repeats_one_is_excluded(tmp_path: Path) -> None:
    faults = ("--once", "1:4:2:bit", "1:8:9:burst")
    ended = audited.with_a_spare(tmp_path, ("--snapshot-every", "1"), "ddp", *faults)

    audited.assert_audited_corruptions_were_named(ended)
    redone = fields(ended, "step_redone", "step", "rank", "operator", "cause")
    assert redone == [(4, 1, "aten.addmm", "transient"), (8, 1, "aten.mm", "device")]
    assert fields(ended, "device_excluded", "host", "rank") == [(1, 1)]
    assert set(fields(ended, "step_audited", "step", "products")) == {(4, 16), (8, 16), (12, 16)}
    assert fields(ended, "recovery", "exact") == [(True,), (True,)]
    torch.testing.assert_close(ended.state(), under_torchrun(tmp_path / "torchrun", "ddp"), rtol=0, atol=0)


@pytest.mark.long
@pytest.mark.parametrize(
    "variant",
    [
        "ddp --snapshot-every 1",
        "ddp --snapshot-every auto",
        "fsdp2 --snapshot-every 3",
        "accumulating --snapshot-every 1",
        "accumulating --snapshot-every auto",
        "commits --snapshot-every auto",
    ],
)
def test_a_fault_in_the_audited_step_alone_ends_with_torchruns_bits(tmp_path: Path, variant: str) -> None:
    kind, *options = variant.split()
    expected = under_torchrun(tmp_path / "torchrun", kind)
    audited.assert_transient_faults_leave_no_trace(tmp_path / "job", kind, tuple(options), expected)


@pytest.mark.long
def test_a_checkpoint_that_is_due_in_the_faulty_step_has_the_redone_one(tmp_path: Path) -> None:
    options = ("--checkpoint-dir", "saved", "--checkpoint-every", "4")
    ended = jobs.job(
        tmp_path, 2, SCRIPT, "ddp", "--out", "out", "--steps", "4", "--once", "1:4:9:burst", options=AUDIT + options
    )
    assert ended.code == 0, ended.err
    audited.assert_audited_corruptions_were_named(ended)
    expected = under_torchrun(tmp_path / "torchrun", "ddp", "--steps", "4")
    saved = {f"module.{name}": weight for name, weight in load(tmp_path / "saved").items()}
    torch.testing.assert_close(saved, expected, rtol=0, atol=0)


@pytest.mark.long
@pytest.mark.parametrize("damage", DAMAGES)
@pytest.mark.parametrize("kind", ["ddp", "fsdp2"])
def test_a_device_that_corrupts_one_product_in_a_hundred_is_excluded(tmp_path: Path, kind: str, damage: str) -> None:
    audited.assert_a_flaky_device_is_excluded(tmp_path, kind, (), damage)


@pytest.mark.long
def test_a_job_with_no_other_device_stops_with_a_checkpoint_from_before_the_mismatch(tmp_path: Path) -> None:
    options = (*AUDIT, "--checkpoint-dir", "saved", "--checkpoint-every", "1", "--snapshot-every", "1")
    ended = jobs.job(tmp_path, 2, SCRIPT, "ddp", "--out", "out", "--once", "1:4:2:bit", "1:8:9:burst", options=options)
    assert ended.code == 1, ended.err
    assert "the device of rank 1 has failed two audits" in ended.errors[0]
    assert max(committed_steps(tmp_path / "saved")) in (6, 7)


@pytest.mark.long
def test_a_job_without_snapshots_stops_at_the_first_mismatch(tmp_path: Path) -> None:
    options = (*AUDIT, "--snapshots", "off")
    ended = jobs.job(tmp_path, 2, SCRIPT, "ddp", "--out", "out", "--once", "1:4:2:bit", options=options)
    assert ended.code == 1, ended.err
    assert "(rank 1, operator aten.addmm): there is no snapshot from which to retry it" in ended.errors[0]
