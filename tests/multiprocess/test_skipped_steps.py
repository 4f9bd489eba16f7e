"""--skip-bad-steps and --skip-steps give the bits of a job that omits those updates."""

from pathlib import Path

import pytest

from holdfast.ckpt.saver.step_selection import committed_steps

from support.skipping import HOLDFAST, TORCHRUN, Jobs

GUARDED = """
import sys, torch, holdfast
torch.manual_seed(0)
data = list(torch.randn(6, 2, 4))
data[3][0, 0] = torch.nan
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.AdamW(model.parameters())
run = holdfast.protect(model, optimizer)
for step, x in {steps}:
    loss = model(x).square().mean()
    if loss.isnan():
        {leave}
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
print("weights", model.weight.tolist())
"""


@pytest.mark.slow("three restarts, each after a wait for the other ranks' reports")
def test_a_bad_sample_and_a_requested_step_leave_the_bits_of_a_job_without_their_updates(tmp_path: Path) -> None:
    jobs = Jobs(tmp_path, ("own", "ddp", "--updates", "5", "--exits"))
    skips = ("--skip-bad-steps", "1", "--skip-steps", "7:7", "--skip-steps", "8:8")
    output, events = jobs.launch(*skips, "--max-restarts", "1", bad="15:read,24:nan")

    assert "step 4 (epoch 0, batch 3, rank 1, samples [13, 15]) failed with OSError: sample 15 is truncated" in output
    assert "step 7 (epoch 0, batch 6, rank 0, samples [24, 26]) failed with LoopExit" in output
    assert max(line.count("sample 15 is truncated") for line in output.splitlines() if "recovered in" in line) == 1
    assert [(event["step"], event["trigger"]) for event in events] == [(4, "error"), (8, "request")]
    jobs.assert_equal_to_omitting("2,4")


@pytest.mark.long
@pytest.mark.slow("two jobs with a dozen restarts")
@pytest.mark.parametrize(
    "arguments",
    ["own ddp", "own fsdp2 --workers 1", "trainer ddp", "trainer zero3 --workers 1"],
)
def test_every_kind_of_bad_sample_is_skipped_through_a_kill_and_a_requeue(tmp_path: Path, arguments: str) -> None:
    Jobs(tmp_path, tuple(arguments.split())).assert_every_kind_is_skipped()


@pytest.mark.parametrize("loop", ["trainer", pytest.param("own", marks=pytest.mark.long)])
def test_a_bug_in_every_batch_ends_the_job(tmp_path: Path, loop: str) -> None:
    output, events = Jobs(tmp_path, (loop, "fsdp2")).launch("--skip-bad-steps", "1", bad="all:forward", code=1)

    assert [event["action"] for event in events] == ["skipped", "stopped"]
    assert "OutOfMemoryError: this sample is too long" in output
    assert max(committed_steps(tmp_path / "saves"), default=0) <= 1


@pytest.mark.long
def test_a_requested_step_may_have_a_sample_that_fails(tmp_path: Path) -> None:
    jobs = Jobs(tmp_path, ("own", "ddp", "--updates", "5"))
    jobs.launch("--skip-steps", "3:6", bad="9:forward,20:read")
    jobs.assert_equal_to_omitting("2,3")


@pytest.mark.long
@pytest.mark.parametrize(
    ("steps", "leave"),
    [
        ("run.batches(torch.utils.data.DataLoader(data, None), 6)", "break"),
        ("run.batches(data, 6)", "sys.exit(1)"),
        ("((i, data[i]) for i in run.steps(6))", "sys.exit(3)"),
        ("((i, data[i]) for i in run.steps(6))", "assert False"),
    ],
)
def test_a_loop_that_leaves_at_a_nan_gets_past_a_requested_step(tmp_path: Path, steps: str, leave: str) -> None:
    script = tmp_path / "guarded.py"
    plain = "((i, x) for i, x in enumerate(data) if i != 3)"
    script.write_text(GUARDED.format(steps=plain, leave=leave).replace("run = holdfast.protect(model, optimizer)", ""))
    expected = Jobs(tmp_path, ()).last_weights(*TORCHRUN, str(script))
    script.write_text(GUARDED.format(steps=steps, leave=leave))
    assert Jobs(tmp_path, ()).last_weights(*HOLDFAST, "--skip-steps", "4:4", str(script)) == expected


@pytest.mark.long
def test_a_loop_that_cannot_read_past_an_error_is_refused_but_skips_on_request(tmp_path: Path) -> None:
    jobs = Jobs(tmp_path, ("own", "ddp", "--updates", "3", "--stream"))
    output, _ = jobs.launch("--skip-bad-steps", "1", bad="", code=2)
    assert "--skip-bad-steps cannot work, because the loader is not torch's own DataLoader" in output
    jobs.launch("--skip-steps", "3:4", bad="")
    jobs.assert_equal_to_omitting("2")


@pytest.mark.long
@pytest.mark.parametrize(("loop", "updates"), [("trainer", 2), ("own", 1)])
def test_a_job_that_has_skipped_every_update_fails(tmp_path: Path, loop: str, updates: int) -> None:
    jobs = Jobs(tmp_path, (loop, "ddp", "--updates", str(updates)))
    output, _ = jobs.launch("--skip-bad-steps", "9", bad="0:backward,8:forward", code=1)
    assert "every update was skipped" in output, output
