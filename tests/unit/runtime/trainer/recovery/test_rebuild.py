"""Inexact recovery with ZeRO-1, with tensor parallelism and during a repartition. The ranks are threads.

The reference is a pipeline without any of these, which test_restore.py compares with a plain loop.
"""

from dataclasses import replace

import pytest
import torch
from torch import nn

from holdfast.benchmarks.testing.final_state import differences, put_together
from holdfast.launcher.coordinator.placement.repartition import Partitioner
from holdfast.proto.messages.rank import Form, Participant
from holdfast.proto.recovery.neighbours import NeighbourOptions
from holdfast.proto.recovery.resume_step import Impossible
from holdfast.runtime.trainer.api import _label

from support.threaded_job import ThreadedJob

pytestmark = pytest.mark.job

WORDS = 32
WIDTH = 16
SHARDED = {"replicas": 2, "zero": 1}
SLICED = {"tensor_parallel": 2}


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm = nn.LayerNorm(WIDTH)
        self.up = nn.Linear(WIDTH, 128)
        self.down = nn.Linear(128, WIDTH)

    def forward(self, hidden):
        return hidden + self.down(self.up(self.norm(hidden)).tanh())


class Model(nn.Module):
    def __init__(self, blocks):
        super().__init__()
        self.embed = nn.Embedding(WORDS, WIDTH)
        self.blocks = nn.ModuleList(Block() for _ in range(blocks))
        self.head = nn.Linear(WIDTH, WORDS, bias=False)
        self.head.weight = self.embed.weight

    def forward(self, words):
        hidden = self.embed(words)
        for block in self.blocks:
            hidden = block(hidden)
        return self.head(hidden)


def muon_and_adamw(parameters):
    matrices = {name: p for name, p in parameters.named_parameters() if "blocks" in name and p.dim() == 2}
    others = [p for name, p in parameters.named_parameters() if name not in matrices]
    return [torch.optim.Muon(matrices.values(), lr=1e-2, ns_steps=1), torch.optim.AdamW(others, lr=1e-2)]


MUON = {"optimizer": muon_and_adamw}


def job_of(mode="neighbours", *, stages=3, rebuild="average", frozen=False, **arguments):
    torch.manual_seed(0)
    model = Model(stages)
    for block in model.blocks:
        block.norm.requires_grad_(not frozen)
    words = torch.randint(WORDS, (64, 5))
    defaults = {"optimizer": lambda parameters: torch.optim.AdamW(parameters, lr=1e-2)}
    if mode != "neighbours+":
        plan = {"blocks.*.up": "colwise", "blocks.*.down": "rowwise"}
        defaults |= {"tensor_slices": 2, "tensor_plan": plan, "split": [2, 1, 2]}
    return ThreadedJob(
        stages * arguments.get("replicas", 1) * arguments.get("tensor_parallel", 1),
        mode,
        model=model,
        loss=lambda logits, target: nn.functional.cross_entropy(logits.flatten(0, 1).float(), target.flatten()),
        scheduler=lambda optimizer: torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9),
        data=torch.utils.data.TensorDataset(words[:, :-1], words[:, 1:]),
        microbatch_size=2,
        microbatches=4,
        stages=stages,
        neighbours=NeighbourOptions(rebuild=rebuild, exponent=0),  # the last bits of a norm depend on the layout
        **defaults | arguments,
    )


def state_of(job):
    """All tensors. Copies must be equal, and the parts of a tensor complete."""
    entries = [entry for engine in job.engines for entry in engine.entries()]
    copies = {}
    for entry in entries:
        assert copies.setdefault((entry.name, entry.state, entry.region), entry.tensor).equal(entry.tensor), entry.name
    return put_together((_label(entry, divided=True), entry.tensor.clone()) for entry in entries)


def ranks_of(job, layer):
    return {engine.rank for engine in job.engines if layer in engine.state.modules}


def after_losing(job, layer, recover=ThreadedJob.recover):
    job.train(2)
    job.dead = ranks_of(job, layer)
    assert recover(job).step == 2
    job.train(4)
    assert {(engine.step, engine.lossy.since) for engine in job.engines} == {(4, 3)}
    return state_of(job)


@pytest.mark.parametrize(
    ("layout", "common"),
    [
        (SHARDED, {"dtype": torch.bfloat16, "master_weights": True}),
        (SLICED, {"rebuild": "older", "frozen": True}),
        pytest.param(SHARDED | SLICED, MUON | {"rebuild": "best"}, marks=pytest.mark.long),
    ],
)
def test_a_lost_stage_is_rebuilt_to_the_same_bits_in_every_layout(layout, common):
    assert differences(after_losing(job_of(**layout, **common), 2), after_losing(job_of(**common), 2)) == []


def test_a_lost_shard_keeps_the_weights_and_restarts_the_optimizer_state_of_its_stage_and_ties():
    job = job_of(**SHARDED)
    job.train(2)
    job.dead = {0}
    job.recover()
    assert job.restored[0].choice.chosen == "replica"
    job.train(4)
    plain = job_of()
    plain.train(2)
    first, _, last = (engine.state for engine in plain.engines)
    first.optimizer.state.clear()
    del last.optimizer.state[last.by_layer[4][0]]
    plain.train(4)
    assert differences(state_of(job), state_of(plain)) == []


@pytest.mark.parametrize(
    ("mode", "stages"), [("neighbours", 3), pytest.param("neighbours+", 4, marks=pytest.mark.long)]
)
def test_a_loss_during_the_update_of_shards_costs_no_other_rank_its_state(mode, stages):
    job = job_of(mode, stages=stages, **SHARDED)
    for step, point in enumerate(("optimizer", "gather", "commit"), 2):
        job.deaf = {1: step} if point == "optimizer" else {}
        job.train(step, [f"rank=0,step={step},at={point}"])
        job.dead = {0}
        sources = job.recover().sources
        assert [rank for rank, source in sources.items() if source.kind not in ("live", "ready")] == [0]
    job.train(5)
    embedding, head = (weight for name, weight in job.weights().items() if "blocks" not in name)
    assert embedding.equal(head)


@pytest.mark.parametrize("layout", [SHARDED, SLICED])
def test_ranks_whose_collective_update_is_interrupted_keep_their_weights(layout):
    job = job_of(**layout, **MUON)
    job.deaf = {2: 2}
    job.train(2, ["rank=0,step=2,at=optimizer"])
    job.dead = {0}
    assert job.recover().step == 2
    assert {job.restored[rank].choice.chosen for rank in (ranks_of(job, 0) | {2}) - {0}} == {"replica"}
    job.train(3)
    state = state_of(job)
    assert {engine.state.scheduler.last_epoch for engine in job.engines} == {3}
    embedding, head = (state[name] for name in state if name.endswith("embed.weight"))
    assert embedding.equal(head)


def test_only_the_slices_of_a_lost_member_are_estimated():
    job = job_of(**SLICED)
    job.train(2)
    before = [{key: weight.clone() for key, weight in engine.state.weights.items()} for engine in job.engines]
    job.dead = {1}
    job.recover()
    changed = {
        (engine.rank, key[1].removeprefix("blocks.0."))
        for engine in job.engines
        for key, weight in engine.state.weights.items()
        if not weight.equal(before[engine.rank][key])
    }
    assert changed == {(1, "up.weight"), (1, "up.bias"), (1, "down.weight")}
    job.train(4)
    state_of(job)
    steps = {entry.name: int(entry.tensor) for entry in job.engines[0].entries() if entry.state == "step"}
    assert (steps["1.blocks.0.up.weight"], steps["1.blocks.0.norm.weight"], steps["0.embed.weight"]) == (2, 4, 4)


def shrink(job):
    """Continue without the dead ranks, as a coordinator that has just taken over decides."""
    joins = {rank: job.workers[rank].report() for rank in job.present if rank not in job.dead}
    division = Partitioner(len(job.workers), group_size=joins[0].of_trainer.tensor_parallel).decide(
        joins, job.generation + 1
    )
    if not isinstance(decision := division.decision, Impossible):
        members = tuple(Participant(rank, 0, 0, source) for rank, source in sorted(decision.sources.items()))
        form = Form(job.generation + 1, members, decision.step, inexact_since=decision.step + 1)
        job.enter(replace(form, partition=division.partition, kept=division.kept))
    return decision


@pytest.mark.parametrize(
    ("layout", "common"), [({}, {}), (SHARDED, MUON), pytest.param(SLICED, MUON, marks=pytest.mark.long)]
)
def test_survivors_that_take_over_a_lost_stage_reach_the_bits_of_a_replacement(layout, common):
    found = after_losing(job_of("auto", elastic=True, **layout, **common), 2, shrink)
    assert differences(found, after_losing(job_of(**common), 2)) == []


def test_survivors_do_not_take_over_frozen_weights_that_they_no_longer_have():
    job = job_of("auto", elastic=True, frozen=True)
    job.train(1)
    job.dead = {1}
    assert "has the frozen weights of layer 2" in shrink(job).why
