"""A later launch of torchtitan under --protect is no worse than its own resume."""

import os
from pathlib import Path

import pytest

from support import histories, warm
from support.titan_assets import write_assets

CHANGES = ("nothing", "length", "rate", "ranks", "place", "branch")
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
    histories.pairs("torchtitan", ("SIGTERM", "nothing"), endings=("finished", "SIGTERM", "SIGKILL"), changes=CHANGES),
)
def test_the_second_launch_is_that_of_torchtitans_own_resume(program, _, ending, change):
    histories.check(program, ending, change)
