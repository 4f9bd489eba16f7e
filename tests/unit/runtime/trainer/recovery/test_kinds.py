"""The kinds that ranks observe, and what a stage of a model with unlike blocks is rebuilt from. Ranks are threads."""

import logging

import pytest
import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

from holdfast.proto.errors import ConfigError
from holdfast.proto.recovery.kinds import Kind
from holdfast.proto.recovery.neighbours import NeighbourOptions
from holdfast.proto.recovery.resume_step import Impossible
from holdfast.runtime.trainer.recovery.kinds import marked_kind

from support.threaded_job import ThreadedJob

WIDTH = 8
LONG = pytest.mark.long


class Block(nn.Module):
    def __init__(self, hidden=128, window=None, layer_idx=0):
        super().__init__()
        self.norm = nn.LayerNorm(WIDTH)
        self.up = nn.Linear(WIDTH, hidden)
        self.down = nn.Linear(hidden, WIDTH)
        self.window = window
        self.layer_idx = layer_idx
        self.drop_rate = layer_idx / 10

    def forward(self, x):
        return x + 0.1 * self.down(self.up(self.norm(x)).tanh())


class Decoder(Block):
    pass


class Towers(nn.Module):
    """Two components of equal blocks. The `norm` between them has the name of a block's own."""

    def __init__(self, between):
        super().__init__()
        self.vision = nn.ModuleList(Block() for _ in range(3))
        self.norm = nn.LayerNorm(WIDTH) if between else nn.Identity()
        self.text = nn.ModuleList(Block() for _ in range(3))

    def forward(self, x):
        for module in (*self.vision, self.norm, *self.text):
            x = module(x)
        return x


def hybrid(periods):
    """Blocks of two shapes, one of which has two roles."""
    pattern = ({"window": 4}, {}, {"hidden": 256}) * periods
    return nn.Sequential(*(Block(layer_idx=index, **settings) for index, settings in enumerate(pattern)))


def job_of(split, mode="neighbours", rebuild="average", **arguments):
    inputs = torch.randn(32, WIDTH)
    return ThreadedJob(
        len(split) * arguments.get("replicas", 1) * arguments.get("tensor_parallel", 1),
        mode,
        loss=nn.functional.mse_loss,
        optimizer=lambda parameters: torch.optim.AdamW(parameters, lr=1e-3),
        data=torch.utils.data.TensorDataset(inputs, -inputs),
        microbatch_size=4,
        microbatches=4,
        stages=len(split),
        split=split,
        neighbours=NeighbourOptions(rebuild=rebuild, exponent=0),
        **arguments,
    )


def weights_of(job):
    """(Layer, index in the tensor-parallel group) -> its weights."""
    return {
        (layer, engine.tensor_group.index): {name: p.detach().clone() for name, p in module.named_parameters()}
        for engine in job.engines
        for layer, module in engine.state.modules.items()
    }


def assert_rebuilt(job, sources):
    """Lose the stage of these layers. The block of each must become the mean of its sources' blocks."""
    job.train(2)
    before = weights_of(job)
    job.dead = {engine.rank for engine in job.engines if min(sources) in engine.state.modules}
    assert job.recover().step == 2
    after = weights_of(job)
    for layer, member in (place for place in after if place[0] in sources):
        blocks = [after[layer, member], *(before[source, member] for source in sources[layer])]
        tensors = [[weight for name, weight in block.items() if not name.startswith("norm.")] for block in blocks]
        assert len(tensors[0]) == 6
        for found, *terms in zip(*tensors, strict=True):
            torch.testing.assert_close(found, torch.stack(terms).mean(0))
    job.train(3)
    assert {engine.step for engine in job.engines} == {3}
    return after


@pytest.fixture(autouse=True)
def seeded():
    torch.manual_seed(0)


def test_a_role_is_a_blocks_settings_without_those_that_follow_its_depth():
    plain, sliding, deeper, wrapped, decoder = (
        Kind.parse(marked_kind(block))
        for block in (Block(), Block(window=4), Block(layer_idx=3).eval(), checkpoint_wrapper(Block()), Decoder())
    )
    assert plain == deeper == wrapped
    assert sliding.block == plain.block != decoder.block
    assert sliding.role != plain.role


@pytest.mark.job
@pytest.mark.parametrize(
    "layout",
    [
        {},
        pytest.param({"mode": "auto"}, marks=LONG),
        pytest.param({"replicas": 2, "zero": 1}, marks=LONG),
        pytest.param({"tensor_parallel": 2, "tensor_plan": {"*.up": "colwise", "*.down": "rowwise"}}, marks=LONG),
    ],
)
def test_each_block_of_a_hybrid_model_is_averaged_from_the_nearest_of_its_shape_and_role(layout):
    assert_rebuilt(job_of([4, 2, 5], model=hybrid(3), **layout), {4: (1, 7), 5: (2, 8)})


@pytest.mark.job
def test_alternating_layers_are_averaged_and_a_head_is_no_copy_of_an_input_layer(caplog):
    halves = [nn.Sequential(Block(hidden)) for hidden in (16, 32) * 3]
    with caplog.at_level(logging.WARNING):
        job = job_of([3, 2, 3], layers=[nn.Linear(WIDTH, WIDTH), *halves, nn.Linear(WIDTH, WIDTH)])
        assert_rebuilt(job, {3: (1, 5), 4: (2, 6)})
    (warning,) = (message for message in caplog.messages if "cannot rebuild" in message)
    assert "stage 0 (layer 0), stage 2 (layer 7) from neighbours" in warning
    job.dead = {2}
    assert isinstance(job.recover(), Impossible)


@pytest.mark.job
def test_two_towers_of_equal_blocks_are_neither_averaged_nor_swapped_with_each_other():
    assert_rebuilt(job_of([3, 2, 3], model=Towers(between=False)), {3: (2,), 4: (5,)})
    with pytest.raises(ConfigError, match=r"4 stages need .* the model has 3"):
        job_of([2, 2, 2, 2], "neighbours+", model=Towers(between=False))


@pytest.mark.job
def test_a_tensor_between_two_blocks_is_no_part_of_their_kind_and_is_never_estimated(caplog):
    with caplog.at_level(logging.WARNING):
        job = job_of([2, 1, 2, 3], model=Towers(between=True))
    assert "cannot rebuild stage 2 (layer 3) from" in caplog.text
    assert_rebuilt(job, {2: (1, 3)})
    job.dead = {2}
    assert isinstance(job.recover(), Impossible)
    job = job_of([2, 1, 2, 3], rebuild="best", model=Towers(between=True))
    job.train(2)
    job.dead = {2}
    job.recover()
    assert job.restored[2].choice.unmatched == (3,)
    assert weights_of(job)[3, 0]["norm.weight"].equal(torch.ones(WIDTH))


@LONG
@pytest.mark.job
def test_a_swapped_stage_of_a_hybrid_model_is_a_copy_of_its_partner_kind_by_kind(caplog):
    with caplog.at_level(logging.WARNING):
        job = job_of([4, 3, 3, 4], "neighbours+", model=hybrid(4), blocks=(1, 12))
    assert "cannot rebuild" not in caplog.text
    assert_rebuilt(job, {1: (4,), 2: (5,), 3: (6,)})
