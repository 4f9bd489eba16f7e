"""Real Trainer jobs with corrupted values, a bad sample, a bad update and a device that computes wrongly."""

import random
from pathlib import Path
from typing import Any

import pytest
import torch

from support import jobs

SCRIPT = Path(__file__).resolve().parents[1] / "support" / "scripts" / "bad_steps.py"


def run(folder: Path, ranks: int, *arguments: str, **options: Any) -> jobs.Ended:
    return jobs.job(folder, ranks, SCRIPT, *arguments, "--out", str(folder / "out"), **options)


def redone(ended: jobs.Ended, *fields: str) -> list[tuple[Any, ...]]:
    return [tuple(map(event.get, fields)) for event in ended.events if event["event"] == "step_redone"]


def recomputed(ended: jobs.Ended) -> list[int]:
    return [event["step"] for event in ended.events if event["event"] == "step_audited" and event["recomputed"]]


def assert_same(ended: jobs.Ended, plain: jobs.Ended) -> None:
    assert (ended.code, plain.code) == (0, 0), ended.err + plain.err
    found, expected = ended.state_by_rank(), plain.state_by_rank()
    assert found.keys() == expected.keys()
    assert [name for name in expected if not torch.equal(found[name], expected[name])] == []
    assert ended.told() == plain.told()


@pytest.mark.slow("two jobs, one with five recoveries")
def test_a_job_survives_bad_values_a_kill_in_a_redo_a_bad_update_and_a_bad_device(tmp_path: Path) -> None:
    common = ("--replicas", "2", "--workers", "1", "--bad-sample", "41", "--skip")
    faults = ["rank=1,step=1,at=backward:3,kind=flip,layer=2", "rank=0,step=2,at=forward:0,kind=nan,layer=1"]
    faults += ["rank=0,step=4,at=backward:1,kind=nan"]
    # A pass calls 8 layers on a rank, and steps 1 and 2 take two passes: call 53 is in the third pass of step 3.
    planted = ("--die-at-call", "53", "--overflow-once", "4", "--broken-from", "7")
    silent = ("--flip-message", "6", "--wrong-product", "8", "--flip-weight", "8")
    ended = run(tmp_path / "run", 2, *common, *planted, *silent, faults=faults, options=("--audit-every", "8"))
    assert_same(ended, run(tmp_path / "plain", 2, *common))
    assert redone(ended, "step", "trigger", "cause", "action", "rank") == [
        (1, "gradient", "transient", "continued", 1),
        (2, "loss", "transient", "continued", 0),
        (3, "loss", "data", "skipped", None),
        (4, "gradient", "transient", "continued", 0),
        (5, "state", "transient", "continued", 1),
        (7, "loss", "device", "continued", 1),
        (8, "audit", "transient", "continued", 0),
    ]
    assert "(rank 0, operator aten.addmm)" in ended.err
    assert "data from rank 0 to rank 1 arrived damaged" in ended.err
    assert "after step 8, the copies of layer 0 differ between ranks 0 and 1" in ended.err
    assert set(recomputed(ended)) == {8}
    assert "(microbatch 2, layer 0, samples [40, 41, 42, 43])" in ended.err
    assert ended.started() == {0: 1, 1: 3}


@pytest.mark.parametrize(
    ("arguments", "message", "saved"),
    [
        (("--bad-sample", "70"), "step 5 had a non-finite loss (microbatch 1, layer 0, samples [68, 69, 70, 71])", 4),
        pytest.param(
            ("--overflow", "8"), "step 8 had non-finite weights, buffers or optimizer state", 7, marks=pytest.mark.long
        ),
        pytest.param(("--overflow", "3", "--skip"), "step 3 had non-finite weights", 2, marks=pytest.mark.long),
    ],
)
def test_a_fault_that_repeats_stops_the_job_with_the_last_finite_state_on_disk(
    tmp_path: Path, arguments: tuple[str, ...], message: str, saved: int
) -> None:
    options = ("--checkpoint-dir", str(tmp_path / "checkpoints"), "--checkpoint-every", "2", "--checkpoint-keep", "1")
    ended = run(tmp_path, 2, *arguments, options=options)
    assert ended.code == 1, ended.err
    assert len(ended.errors) == 1, ended.err
    assert message in ended.errors[0]
    assert "Traceback" not in ended.err
    assert redone(ended, "cause", "action") == [("data", "stopped")]
    assert ended.started() == {0: 1, 1: 1}
    assert max(path.name for path in (tmp_path / "checkpoints").glob("step-*")) == f"step-{saved:08}"
    if "--bad-sample" in arguments:
        resumed = run(tmp_path / "resumed", 1, *arguments, "--skip", options=(*options, "--resume", "latest"))
        assert resumed.code == 0, resumed.err
        assert [skipped for _, _, skipped, _ in resumed.told()] == [True, False, False, False]


@pytest.mark.long
@pytest.mark.parametrize("step", [4, 8])
def test_no_checkpoint_mixes_replicas_that_differ(tmp_path: Path, step: int) -> None:
    common = ("--replicas", "2", "--no-norm")
    options = ("--checkpoint-dir", "checkpoints", "--checkpoint-every", "3", "--audit-every", "1000")
    ended = run(tmp_path / "run", 2, *common, "--flip-weight", str(step), "--saved-before", "5", options=options)
    saved = sorted((tmp_path / "run" / "checkpoints").glob("step-*"))
    assert "the copies of layer 0 differ between ranks 0 and 1" in ended.err
    torch.testing.assert_close(ended.state(), run(tmp_path / "plain", 2, *common).state(), rtol=0, atol=0)
    assert "NOT exact" not in ended.err
    resume = ("--resume", str(saved[-2]))
    resumed = run(tmp_path / "resumed", 2, *common, options=resume)
    torch.testing.assert_close(resumed.state(), ended.state(), rtol=0, atol=0)


@pytest.mark.long
def test_replicas_that_differ_by_design_keep_their_own_state_through_a_kill_and_a_new_launch(tmp_path: Path) -> None:
    common = ("--replicas", "2", "--no-norm", "--noise")
    options = ("--checkpoint-dir", "checkpoints", "--checkpoint-every", "3")
    plain = run(tmp_path / "plain", 2, *common, options=("--max-restarts", "0"))
    ended = run(tmp_path / "run", 2, *common, options=options, faults=["rank=1,step=6,at=forward:0,kind=kill"])
    assert_same(ended, plain)
    assert ended.err.count("the replicas differ in their weights") == 1
    assert "NOT exact" not in ended.err
    first = min((ended.folder / "checkpoints").glob("step-*"))
    resumed = run(tmp_path / "resumed", 2, *common, options=("--resume", str(first)))
    torch.testing.assert_close(resumed.state_by_rank(), plain.state_by_rank(), rtol=0, atol=0)


@pytest.mark.long
def test_without_an_audit_a_change_to_one_replica_is_reported_and_not_undone(tmp_path: Path) -> None:
    common = ("--replicas", "2", "--no-norm", "--flip-weight", "8")
    options = ("--checkpoint-dir", "checkpoints", "--checkpoint-every", "3")
    ended = run(tmp_path / "run", 2, *common, "--saved-before", "5", options=options)
    assert_same(ended, run(tmp_path / "plain", 2, *common, options=("--max-restarts", "0")))
    assert ended.err.count("the replicas differ in their weights") == 1


@pytest.mark.long
def test_the_checkpoint_of_a_stopped_job_does_not_mix_replicas_either(tmp_path: Path) -> None:
    common = ("--replicas", "2", "--no-norm", "--steps", "100000", "--stop-at", "6")
    options = ("--checkpoint-dir", "checkpoints", "--checkpoint-every", "100000", "--snapshot-every", "auto")
    healthy = run(tmp_path / "healthy", 2, *common, options=options)
    assert list((healthy.folder / "checkpoints").glob("step-*")), healthy.err
    ended = run(tmp_path / "run", 2, *common, "--flip-weight", "5", options=options)
    assert "its replicas differ" in ended.err
    assert all(int(path.name[5:]) < 5 for path in (ended.folder / "checkpoints").glob("step-*")), ended.err


@pytest.mark.long
def test_a_stage_survives_a_damaged_message_and_one_wrong_product_but_two_cost_its_device(tmp_path: Path) -> None:
    planted, options = ("--flip-message", "1", "--wrong-product", "2"), ("--audit-every", "2")
    ended = run(tmp_path / "once", 2, *planted, options=options)
    assert_same(ended, run(tmp_path / "plain", 2))
    assert "data from rank 0 to rank 1 arrived damaged" in ended.err
    ended = run(tmp_path / "twice", 2, *planted, "4", options=options)
    assert redone(ended, "step", "cause", "rank") == [(2, "transient", 0), (4, "device", 0)]
    assert ended.code == 1
    assert "the device of rank 0 has failed two audits" in ended.errors[0]


@pytest.mark.long
@pytest.mark.parametrize("transport", ["sockets", "gloo"])
def test_audits_change_no_bit_and_raise_no_alarm(tmp_path: Path, transport: str) -> None:
    common = ("--replicas", "2", "--steps", "50")
    ended = run(tmp_path / "run", 4, *common, options=("--audit-every", "1", "--transport", transport))
    assert_same(ended, run(tmp_path / "plain", 4, *common))
    assert redone(ended, "step") == []
    assert recomputed(ended) == list(range(1, 51))


@pytest.mark.long
@pytest.mark.parametrize("transport", ["sockets", "gloo"])
def test_fifty_seeded_faults_change_no_bit_and_name_the_right_rank(tmp_path: Path, transport: str) -> None:
    chance, faults, ranks = random.Random(transport), [], []
    for step in range(1, 51):
        microbatch, layer = chance.randrange(4), chance.randrange(4)
        ranks.append(microbatch // 2 * 2 + layer // 2)
        at = chance.choice([f"forward:{microbatch}", f"backward:{microbatch}", "exchange"])
        faults.append(f"rank={ranks[-1]},step={step},at={at},kind={chance.choice(['nan', 'flip'])},layer={layer}")
    common, options = ("--replicas", "2", "--steps", "52", "--bad-sample", "820", "--skip"), ("--transport", transport)
    ended = run(tmp_path / "run", 4, *common, faults=faults, options=options)
    assert_same(ended, run(tmp_path / "plain", 4, *common, options=options))
    expected = [(step, "transient", rank) for step, rank in enumerate(ranks, 1)]
    assert redone(ended, "step", "cause", "rank") == [*expected, (52, "data", None)]
