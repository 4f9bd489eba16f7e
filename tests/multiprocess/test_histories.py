"""A later launch of a protect() loop or a Trainer trains the steps that a plain loop with torch.save() would."""

import os
from functools import cache

import pytest

from support import histories
from support.protect_jobs import SCRIPTS

CHANGES = tuple(change for change in histories.CHANGES if change != "callbacks")


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    @cache
    def named(api):
        command = (str(SCRIPTS / "history_loop.py"), api)
        environment = {**os.environ, "PYTHONSAFEPATH": "1"}
        return histories.Program(api, command, environment, tmp_path_factory.mktemp(api), options=())

    return named


@pytest.mark.slow("two launches under each launcher")
@pytest.mark.parametrize(
    ("api", "ending", "change"),
    [
        *histories.pairs(
            "protect", ("finished", "nothing"), ("finished", "rate"), ("finished", "branch"), changes=CHANGES
        ),
        *histories.pairs("trainer", ("SIGKILL", "rate"), changes=CHANGES),
    ],
)
def test_the_second_launch_is_that_of_a_plain_loop(program, api, ending, change):
    histories.check(program(api), ending, change)
