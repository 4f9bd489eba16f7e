"""One job for each framework loses a rank, and ends bit-identical to the same script under torchrun.

test_stacks.py has the variants, which are long tests.
"""

import importlib.util
import re
from pathlib import Path

import pytest

from support import stacks
from support.stacks import DEEPSPEED, LIGHTNING, TRANSFORMERS, Stack

FRAMEWORKS = [
    Stack("transformers", "", "trainer.py", TRANSFORMERS),
    # A loop that the script owns needs a call to protect(), so --protect does not apply.
    Stack("accelerate", "", "accelerate_loop.py", TRANSFORMERS, options=()),
    Stack("lightning", "", "lightning_fit.py", LIGHTNING),
    Stack("deepspeed", "", "zero_trainer.py", DEEPSPEED, arguments=("--zero3",)),
]


@pytest.mark.slow("two jobs that import the framework")
@pytest.mark.parametrize(
    "stack",
    [pytest.param(FRAMEWORKS[0], marks=pytest.mark.long), *FRAMEWORKS[1:]],  # DeepSpeed's job has the same Trainer.
    ids=lambda stack: stack.name,
)
def test_a_job_that_loses_a_rank_ends_as_under_torchrun(stack: Stack, tmp_path: Path) -> None:
    if importlib.util.find_spec(stack.name) is None:
        pytest.skip(f"{stack.name} is not installed: make interop-smoke")
    original = stacks.original(stack, tmp_path / "original")
    killed = stacks.protected(stack, tmp_path / "killed", *stacks.kills(stack.kill_step))

    assert [one["exact"] for one in killed.of("recovery")] == [True], killed.output
    assert killed.of("recovery")[0]["resume_step"] > 0, "a job that restarts from its first step would be equal too"
    assert "resets after a failure" not in killed.output
    assert killed.files == original.files != {}, killed.output


@pytest.mark.slow("a job that imports the framework")
@pytest.mark.parametrize(
    "stack",
    [
        Stack("lightning", "", "lightning_fit.py", LIGHTNING),
        pytest.param(Stack("trl", "", "trl_trainers.py", TRANSFORMERS), marks=pytest.mark.long),
    ],
    ids=lambda stack: stack.name,
)
def test_a_healthy_job_gets_at_most_five_lines_and_no_warning(stack: Stack, tmp_path: Path) -> None:
    options = ("--experiment", "runs/first")
    lines = re.findall(r"(?:\[holdfast\]|holdfast:) (.*)", output := stacks.protected(stack, tmp_path, *options).output)
    expected = r"no checkpoint found|protecting |step \d+ saved|report: .*, exact\)|a failure will "
    assert [line for line in lines if not re.match(expected, line)] == []
    assert 3 <= len(lines) <= 5
    assert "resets after a failure" not in output


@pytest.mark.long
@pytest.mark.slow("two jobs that import the framework")
@pytest.mark.parametrize("stack", FRAMEWORKS, ids=lambda stack: stack.name)
def test_so_does_a_job_with_automatic_snapshots(stack: Stack, tmp_path: Path) -> None:
    if importlib.util.find_spec(stack.name) is None:
        pytest.skip(f"{stack.name} is not installed: make interop-smoke")
    original = stacks.original(stack, tmp_path / "original")
    faults = "rank=1,step=7,at=user;rank=0,step=11,at=commit"
    killed = stacks.protected(stack, tmp_path / "killed", "--snapshot-every", "auto", "--faults", faults)

    assert [one["exact"] for one in killed.of("recovery")] == [True, True], killed.output
    assert all(one["resume_step"] > 0 for one in killed.of("recovery")), killed.output
    assert killed.files == original.files != {}, killed.output


@pytest.mark.slow("two jobs that import the framework")
@pytest.mark.parametrize("every", ["auto", pytest.param("1", marks=pytest.mark.long)])
@pytest.mark.parametrize(
    "stack",
    [
        Stack("transformers", "", "trainer_subclass.py", TRANSFORMERS),
        Stack("lightning", "", "lightning_attributes.py", LIGHTNING),
    ],
    ids=lambda stack: stack.name,
)
def test_a_subclass_gets_its_attributes_back_after_kills_in_evaluation(
    stack: Stack, every: str, tmp_path: Path
) -> None:
    # So short a job's only other automatic snapshot precedes the changes of the attributes.
    saving = ("--checkpoint-dir", str(tmp_path / "saved"), "--checkpoint-every", "8")
    killed = stacks.protected(stack, tmp_path / "killed", "--snapshot-every", every, *saving)

    assert killed.files == stacks.original(stack, tmp_path / "original").files != {}, killed.output
    assert [event["exact"] for event in killed.of("recovery")] == [True, True], killed.output
    assert all(event["resume_step"] >= 8 for event in killed.of("recovery")), killed.output
    left = {"transformers": "EndNoise.ended, trainer.hooked", "lightning": "module.hooked"}[stack.name]
    assert killed.output.count(f"can run again: {left}\n") == 2, killed.output


@pytest.mark.slow("two jobs that import the framework")
def test_an_everyday_fine_tune_ends_with_torchruns_files_and_one_wandb_run(tmp_path: Path) -> None:
    if importlib.util.find_spec("wandb") is None:
        pytest.skip("wandb is not installed: make interop-smoke")
    stack = Stack("", "", "everyday.py", TRANSFORMERS)
    killed = stacks.protected(stack, tmp_path / "killed", "--snapshot-every", "auto")

    def saved(job: str) -> dict[str, bytes]:
        return {file.parent.name: file.read_bytes() for file in (tmp_path / job).rglob("model.safetensors")}

    assert killed.files == stacks.original(stack, tmp_path / "original").files != {}, killed.output
    assert saved("killed") == saved("original") != {}
    assert [event["exact"] for event in killed.of("recovery")] == [True, True], killed.output
    assert min(file.stat().st_size for file in tmp_path.glob("killed/cache/**/*.arrow")) > 0
    assert len({file.name for file in tmp_path.glob("killed/wandb/offline-run-*/run-*.wandb")}) == 1
