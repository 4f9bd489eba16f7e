"""Collectives inside the passes follow NCCL's rules too: a kill in each kind costs no bit and no healthy rank."""

import pytest

from support import warm
from support.large_jobs import LAYOUTS, RESIZED_STEPS, SLICES, assert_same, kills, lost, resize_with_kills, run
from support.scenarios import once_in_a_run

pytestmark = pytest.mark.slow("jobs of four ranks with several failures")
LONG = [pytest.param(layout, marks=pytest.mark.long) for layout in ("TP2xPP2", "TP2xZeRO1", "TP4")]


@pytest.fixture(scope="module")
def alone(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(warm.MODULES, warm.TRANSFORMERS)
        yield once_in_a_run(tmp_path_factory, __name__, lambda folder: run(folder, 1, SLICES, "--steps", "6"))


@pytest.mark.parametrize("layout", ["TP2xZeRO3", *LONG])
def test_a_kill_inside_each_kind_of_collective(layout, alone, tmp_path):
    ended = run(tmp_path, 4, LAYOUTS[layout], "--steps", "6", faults=kills(layout))
    assert lost(ended) == [3, 2, 1, 0][: len(kills(layout))], ended.err
    assert_same(ended, alone)


@pytest.mark.usefixtures("alone")
def test_experts_move_through_kills(tmp_path):
    arguments = ("--model", "deepseek_v3", "--steps", str(RESIZED_STEPS))
    config = {"expert_slices": 4}
    ended = resize_with_kills(tmp_path / "resized", config | {"zero": 3}, *arguments)
    assert_same(ended, run(tmp_path / "alone", 1, config, *arguments))
