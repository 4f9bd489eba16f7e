"""Common configurations of transformers, TRL and Lightning whose state outlives a step."""

import importlib.util
from pathlib import Path

import pytest

from support import stacks
from support.stacks import LIGHTNING, TRANSFORMERS, Stack, kills

TRL = ("trl.trainer.grpo_trainer", "trl.trainer.rloo_trainer", *TRANSFORMERS)


def stack_of(script: str, modules: tuple[str, ...], *arguments: str) -> Stack:
    if importlib.util.find_spec(package := modules[0].partition(".")[0]) is None:
        pytest.skip(f"{package} is not installed: make test-interop")
    return Stack("", "", script, modules, arguments=arguments)


@pytest.mark.long
@pytest.mark.slow("two jobs")
@pytest.mark.parametrize(
    ("script", "modules", "arguments", "killed_at"),
    [
        pytest.param("lightning_metrics.py", LIGHTNING, ("--outputs",), (5, 9, 12, 16), id="metrics"),
        pytest.param("lightning_options.py", LIGHTNING, ("--averaging",), (7, 14, 21), id="averaging"),
        pytest.param("lightning_options.py", LIGHTNING, ("--manual",), (6, 9, 13), id="manual"),
        pytest.param("lightning_options.py", LIGHTNING, ("--reload",), (8, 13, 20, 27), id="reload"),
        pytest.param("trainer_options.py", TRANSFORMERS, ("--steps", "24"), (4, 10, 14), id="transformers"),
        pytest.param("trl_rollouts.py", TRL, ("--steps", "18"), (4, 6, 13), id="grpo"),
        pytest.param("trl_rollouts.py", TRL, ("--rloo",), (8,), id="rloo"),
    ],
)
def test_a_killed_script_ends_as_its_original(
    script: str, modules: tuple[str, ...], arguments: tuple[str, ...], killed_at: tuple[int, ...], tmp_path: Path
) -> None:
    stack = stack_of(script, modules, *arguments)
    killed = stacks.protected(stack, tmp_path / "killed", *kills(*killed_at))
    assert killed.files == stacks.original(stack, tmp_path / "original").files != {}
    assert [one["exact"] for one in killed.of("recovery")] == [True] * len(killed_at)


@pytest.mark.long
@pytest.mark.slow("a job")
def test_a_recovery_names_the_epoch_values_of_lightning_that_it_cannot_restore(tmp_path: Path) -> None:
    killed = stacks.protected(stack_of("lightning_metrics.py", LIGHTNING, "--large"), tmp_path, *kills(5))
    (recovery,) = killed.of("recovery")
    assert recovery["outcome"] == "restored"
    assert "the metric seen" in recovery["lost"]
