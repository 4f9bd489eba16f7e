"""--skip-bad-steps and --skip-steps in the frameworks' loops, against torchrun's job without those updates."""

from pathlib import Path

import pytest

from support import stacks
from support.skipping import Jobs

pytestmark = [pytest.mark.long, pytest.mark.slow("two jobs with a dozen restarts")]


@pytest.mark.parametrize(
    "arguments", ["own zero3", "transformers ddp", "lightning ddp --workers 1", "accelerate ddp", "transformers zero3"]
)
def test_every_kind_of_bad_sample_is_skipped_through_a_kill_and_a_requeue(
    tmp_path: Path, arguments: str, request: pytest.FixtureRequest
) -> None:
    modules = stacks.LIGHTNING if "lightning" in arguments else stacks.TRANSFORMERS
    if "zero3" in arguments:
        request.getfixturevalue("deepspeed")
    Jobs(tmp_path, tuple(arguments.split()), stacks.environment(modules)).assert_every_kind_is_skipped()
