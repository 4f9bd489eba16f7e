"""Deriving plans from the Trainer's arguments: blocks are found cheaply, and invalid layouts give one-line errors."""

import random
import resource
import subprocess
import sys
from typing import Any

import pytest
import torch
from torch import nn

from holdfast.proto.errors import ConfigError
from holdfast.proto.planning.default_split import Loads
from holdfast.proto.planning.planner import grid_plan
from holdfast.runtime.trainer.config import TrainerConfig
from holdfast.runtime.trainer.layout import Layout, kinds_of
from holdfast.runtime.trainer.pipeline.swapped_plan import alone, swapped_plan

LAYERS = [lambda: nn.Embedding(9, 4), *[lambda: nn.Linear(4, 4)] * 8, lambda: nn.Linear(4, 9)]
SWAPPED: dict[str, Any] = {"layers": 10, "blocks": range(1, 9), "stages": 4, "replicas": 1, "microbatches": 6}
SWAPPED["schedule"] = "zero_bubble"


def config(**arguments: Any) -> TrainerConfig:
    plain: dict[str, Any] = {"layers": LAYERS, "loss": print, "optimizer": torch.optim.SGD, "data": []}
    return TrainerConfig(**(plain | {"microbatch_size": 1, "microbatches": 6} | arguments))


def test_the_default_layout_is_a_chain() -> None:
    layout = Layout.of(config(stages=2, interleave=2, schedule="gpipe"), LAYERS, 4, "exact")
    chain: dict[str, Any] = {"layers": 10, "stages": 2, "replicas": 2, "interleave": 2, "schedule": "gpipe"}
    chain["split"] = [3, 2, 2, 3]
    assert layout.training() == grid_plan(microbatches=6, **chain)
    assert layout.validation(3) == grid_plan(microbatches=3, **chain)
    assert layout.validation(1).microbatches == 2  # at least one per replica
    assert layout.costs is None


def test_swapped_stages_validate_in_order_on_the_layers_that_ranks_work_on() -> None:
    layout = Layout.of(config(swap=True, shadows=True), LAYERS, 4, "exact")
    assert layout.training() == swapped_plan(**SWAPPED, shadows=True)
    validation = layout.validation(5)
    assert {tuple(layer for hop in path.hops for layer in hop.layers) for path in validation.paths} == {
        tuple(range(10))
    }
    assert [validation.hosted(r) for r in range(4)] == [layout.training().worked(r) for r in range(4)]
    assert layout.costs == (0, *[1] * 8, 0)


def test_neighbours_plus_always_enables_swapping_and_shadows() -> None:
    layout = Layout.of(config(), LAYERS, 4, "neighbours+")
    assert layout.training() == swapped_plan(**SWAPPED, shadows=True)
    assert not Layout.of(config(), LAYERS, 4, "neighbours").swap
    with pytest.raises(ConfigError, match="4 stages are needed"):
        Layout.of(config(), LAYERS, 1, "neighbours+").training()


def test_one_process_can_reproduce_the_swapped_order_of_several_stages() -> None:
    layout = Layout.of(config(swap=True, shadows=True, stages=4), LAYERS, 1, "exact")
    assert layout.training() == alone(swapped_plan(**SWAPPED))
    assert layout.validation(6).world_size == 1
    with pytest.raises(ConfigError, match=r"4 stages are needed \(two at each end\), got 1"):
        Layout.of(config(swap=True), LAYERS, 1, "exact").training()


def test_an_explicit_split_is_respected() -> None:
    layout = Layout.of(config(swap=True, split=[2, 3, 2, 3]), LAYERS, 4, "exact")
    assert [layout.training().worked(rank) for rank in range(4)] == [(0, 1), (2, 3, 4), (5, 6), (7, 8, 9)]
    assert layout.validation(4).hosted(1) == (2, 3, 4)


def test_explicit_blocks_skip_detection() -> None:
    def dear() -> nn.Module:
        raise AssertionError("called")

    layout = Layout.of(config(swap=True, blocks=(1, 8)), [dear] * 10, 4, "exact")
    assert layout.training() == swapped_plan(**SWAPPED)


@pytest.mark.parametrize(
    ("wrong", "world_size", "sentence"),
    [
        ({"swap": True, "blocks": (3, 10)}, 4, "got 3 and 10 for 10 layers"),
        ({"swap": True, "blocks": (3, 3)}, 4, "got 3 and 3 for 10 layers"),
        ({"swap": True, "interleave": 2}, 4, "swapped stages and interleave cannot be combined"),
        ({"shadows": True}, 4, "also pass swap=True"),
        ({"swap": True}, 3, "4 stages are needed"),
        ({"swap": True, "layers": [nn.Tanh] * 9}, 4, "the model has 0"),
        ({"swap": True, "stages": 4, "microbatches": 7}, 16, "every replica needs 2 microbatches"),
    ],
)
def test_what_cannot_be_swapped_is_refused_in_one_line(wrong: dict[str, Any], world_size: int, sentence: str) -> None:
    def plan() -> None:
        made = config(**wrong)
        Layout.of(made, made.layers, world_size, "exact").training()

    with pytest.raises(ConfigError) as refused:
        plan()
    assert sentence in str(refused.value)
    assert "\n" not in str(refused.value)


# ---- kinds


def test_a_layers_kind_depends_only_on_tensor_names_shapes_and_types() -> None:
    class Named(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.weight, self.bias = nn.Parameter(torch.rand(4, 4)), nn.Parameter(torch.rand(4))

    linear = nn.Linear(4, 4)
    alike = [linear, lambda: nn.Linear(4, 4), Named, lambda: Named()]
    other = [lambda: nn.Linear(4, 5), lambda: nn.Linear(4, 4, bias=False), lambda: nn.Linear(4, 4).bfloat16()]
    assert len(set(kinds_of(alike))) == 1
    assert len({*kinds_of(alike), *kinds_of(other)}) == 4
    assert kinds_of([nn.Tanh, nn.Tanh()]) == ["", ""]


def test_finding_kinds_takes_no_memory_and_leaves_all_generators_alone() -> None:
    def vast() -> nn.Module:
        random.random()
        return nn.Sequential(nn.Linear(1 << 14, 1 << 14), nn.Embedding(1 << 14, 1 << 14))  # 2 GiB

    before = torch.get_rng_state(), random.getstate()
    taken = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    assert len(set(kinds_of([vast, lambda: vast(), nn.Tanh]))) == 2
    assert resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - taken < 256 << 10
    assert torch.equal(torch.get_rng_state(), before[0])
    assert random.getstate() == before[1]


@pytest.mark.job
def test_finding_kinds_loads_nothing_that_training_would_not() -> None:
    """The meta device would import torch's compiler for a random fill or an arange."""
    script = """
import sys, torch
from torch import nn
from holdfast.runtime.trainer.layout import kinds_of
def layer():
    made = nn.Linear(3, 3)
    nn.init.normal_(made.weight)
    nn.init.xavier_normal_(tensor=made.weight)
    made.bias.data.exponential_()
    made.register_buffer("angles", torch.arange(0, 6, 2, dtype=torch.float32) / 6)
    return made
before = set(sys.modules)
kinds_of([layer])
print(len(set(sys.modules) - before))
"""
    ran = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert int(ran.stdout) < 20


def test_a_function_is_called_once_for_all_its_places() -> None:
    calls: list[int] = []

    def layer() -> nn.Module:
        calls.append(1)
        return nn.Linear(2, 2)

    kinds_of([layer] * 24)
    assert len(calls) == 1


def test_shapes_may_depend_on_values() -> None:
    def by_value() -> nn.Module:
        return nn.Linear(int(torch.full((), 4.0).item()), 4)

    assert len(set(kinds_of([by_value, lambda: nn.Linear(4, 4)]))) == 1


def test_a_layer_that_cannot_be_built_is_refused_in_one_line() -> None:
    with pytest.raises(ConfigError, match=r"layer 1 cannot be built: RuntimeError: .*") as refused:
        kinds_of([nn.Tanh, lambda: nn.Linear(-1, 2)])
    assert "\n" not in str(refused.value)


@pytest.mark.parametrize(
    ("arguments", "recovery", "chosen"),
    [
        ({}, "exact", 'schedule="zero_bubble", interleave=2, split=[3, 2, 2, 3]'),
        ({"microbatches": 5}, "exact", 'schedule="zero_bubble", interleave=1, split=[5, 5]'),
        ({"microbatches": 64}, "exact", 'schedule="zero_bubble", interleave=1, split=[5, 5]'),
        ({}, "neighbours", 'schedule="zero_bubble", interleave=1, split=[5, 5]'),
        ({"split": [4, 6]}, "exact", 'schedule="zero_bubble", interleave=1'),
        ({"schedule": "1f1b"}, "exact", "interleave=1, split=[5, 5]"),
        ({"stages": 1}, "exact", None),
    ],
)
def test_the_layout_chooses_what_the_script_leaves_open(arguments, recovery, chosen):
    assert Layout.of(config(**{"microbatches": 4} | arguments), LAYERS, 2, recovery).choices() == chosen


def test_interleaved_chunks_balance_the_stages_around_a_large_head():
    loads = Loads([0.4, *[1.0] * 30, 8.0], [0] * 32)
    assert loads.fastest_interleave(2, 4) > 1
    for interleave in (2, 3, 4):
        assert loads.busiest(loads.split(2, interleave), 2) == pytest.approx(19.4)


def test_the_default_interleaving_keeps_each_stage_within_its_memory():
    sizes = [16 << 30, *[1 << 30] * 16]
    assert Loads([1.0] * 17, [0] * 17).fastest_interleave(2, 4) > 1
    loads = Loads([1.0] * 17, sizes)
    runs = loads.split(2, loads.fastest_interleave(2, 4))
    assert sum(sum(sizes[begin:end]) for begin, end in runs[::2]) <= 1.25 * (16 << 30)
