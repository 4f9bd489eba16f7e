"""A loop under torch's Join recovers exactly, or is refused."""

from pathlib import Path

import pytest

from support import stacks


def joined(*arguments: str) -> stacks.Stack:
    return stacks.Stack("", "", "joined.py", (), options=(), arguments=arguments)


@pytest.mark.slow("a rank that finishes early waits for a snapshot of its last step")
@pytest.mark.parametrize(
    ("arguments", "step"), [((), 8), pytest.param(("--uneven", "--one-epoch"), 7, marks=pytest.mark.long)]
)
def test_a_join_whose_ranks_step_together_ends_as_under_torchrun(
    arguments: tuple[str, ...], step: int, tmp_path: Path
) -> None:
    killed = stacks.protected(joined(*arguments), tmp_path / "killed", *stacks.kills(step))
    assert "SIGKILL" in killed.output
    assert killed.files == stacks.original(joined(*arguments), tmp_path / "original").files != {}


@pytest.mark.parametrize(("arguments", "counted"), [((), "batches in an epoch"), (("--unsized",), "steps behind them")])
def test_uneven_epochs_are_refused_as_soon_as_they_show(
    arguments: tuple[str, ...], counted: str, tmp_path: Path
) -> None:
    output = stacks.protected(joined("--uneven", *arguments), tmp_path, code=2).output
    assert output.count(f"Join with uneven inputs is not supported: the ranks have 5 to 8 {counted}") == 1
