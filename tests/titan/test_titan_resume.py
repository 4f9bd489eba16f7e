"""A later launch of torchtitan under --protect is no worse than its own resume."""

import os
from pathlib import Path

import pytest

from support import histories, warm
from support.titan_assets import write_assets

ENDINGS = ("finished", "SIGTERM", "SIGKILL")
CHANGES = ("nothing", "length", "rate", "place", "branch")
"""torchtitan has no callbacks, and its configuration cannot freeze a layer."""


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    root = tmp_path_factory.mktemp("titan")
    folder = Path(__file__).parent
    environment = {
        **os.environ,
        "TITAN_ASSETS": str(write_assets(root / "assets")),
        "HF_HUB_OFFLINE": "1",
        "PYTHONPATH": os.pathsep.join([str(folder), os.environ["PYTHONPATH"]]),
        "PYTHONSAFEPATH": "1",
        warm.MODULES: "preload",
    }
    return histories.Program(
        "torchtitan", (str(folder / "history.py"),), environment, root, checkpoints="*/*/step-*/.metadata"
    )


@pytest.mark.slow("two launches under each launcher")
@pytest.mark.parametrize(
    ("_", "ending", "change"),
    histories.pairs("torchtitan", ("SIGTERM", "nothing"), endings=ENDINGS, changes=CHANGES),
)
def test_the_second_launch_is_that_of_torchtitans_own_resume(program, _, ending, change):
    histories.check(program, ending, change)


@pytest.mark.long
@pytest.mark.slow("two launches under each launcher")
@pytest.mark.parametrize("ending", ENDINGS)
def test_more_ranks_are_refused_as_by_torchtitans_own_resume(program, ending):
    """Its loader has a state for each rank, which nothing can divide."""
    own = program.history(ending, "ranks", holdfast=False)
    assert (own.code, "Missing key in checkpoint state_dict: dataloader.dp_rank_1" in own.output) == (1, True)
    ours = program.history(ending, "ranks", holdfast=True)
    assert (ours.code, ours.steps, ours.files) == (2, [], own.files), ours.output
    assert "torchtitan cannot restore its dataloader" in ours.output
