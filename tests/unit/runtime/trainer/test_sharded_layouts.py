"""Every ZeRO stage gives the bits of one rank, and stores each weight once. The ranks are threads."""

import weakref
from dataclasses import replace
from functools import cache

import pytest
import torch
from torch import nn

from holdfast.benchmarks.testing.final_state import differences, put_together
from holdfast.ckpt.memory.memfd import Room
from holdfast.proto.errors import ConfigError
from holdfast.proto.messages.rank import Form, Participant, Source
from holdfast.runtime.trainer import shard_room
from holdfast.runtime.trainer.api import _label
from holdfast.runtime.trainer.parallel.zero1 import Shards

from support.threaded_job import ThreadedJob

pytestmark = pytest.mark.job

WORDS, WIDTH = 1024, 64
MIXED = {"dtype": torch.bfloat16, "gradient_dtype": torch.float32}


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm, self.up, self.down = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 1536), nn.Linear(1536, WIDTH)
        self.unused, self.rare = nn.Parameter(torch.ones(5)), nn.Parameter(torch.ones(WIDTH))

    def forward(self, hidden):
        hidden = hidden * self.rare if hidden[0, 0, 0] > 0.5 else hidden
        return hidden + self.down(self.up(self.norm(hidden)).tanh())


class Model(nn.Module):
    def __init__(self, blocks=3):
        super().__init__()
        self.embed, self.positions = nn.Embedding(WORDS, WIDTH), nn.Parameter(torch.randn(8, WIDTH))
        self.blocks, self.head = nn.ModuleList(Block() for _ in range(blocks)), nn.Linear(WIDTH, WORDS)
        self.head.weight = self.embed.weight
        self.blocks[1].up.requires_grad_(False)

    def forward(self, words):
        hidden, positions = self.embed(words), self.positions[:4]  # a view of a weight that outlives its layer
        for block in self.blocks:
            hidden = block(hidden + positions)
        return self.head(hidden)


def job_of(ranks, *, listed=False, blocks=3, **arguments):
    torch.manual_seed(0)
    model, words = Model(blocks), torch.randint(WORDS, (64, 5))
    data = torch.utils.data.TensorDataset(words[:, :-1], words[:, 1:])
    defaults = {"layers": [model.embed, *model.blocks, model.head]} if listed else {"model": model}
    defaults |= {"optimizer": lambda parameters: torch.optim.AdamW(parameters, lr=1e-2), "stages": 1, "microbatches": 8}
    return ThreadedJob(
        ranks,
        "exact",
        keep_every=1,
        loss=lambda logits, target: nn.functional.cross_entropy(logits.flatten(0, 1).float(), target.flatten()),
        data=data,
        validation=data,
        validate_every=2,
        validation_microbatches=2,
        microbatch_size=2,
        clip_norm=0.5,
        **defaults | arguments,
    )


@cache
def one_rank(**arguments):
    reference = job_of(1, **arguments)
    reference.train(3)
    return reference


def assert_same(job, reference):
    states = [
        put_together((_label(entry, divided=True), entry.tensor) for one in each.engines for entry in one.entries())
        for each in (job, reference)
    ]
    assert differences(*states) == []
    assert all(engine.report == reference.engines[0].report for engine in job.engines)


VARIANTS = [
    ({}, (1, 2, 3)),
    ({"listed": True}, (2,)),
    ({"checkpoint_activations": True, "accumulate": 2}, (3,)),
    (MIXED, (1,)),
    (MIXED | {"master_weights": True}, (3,)),
    ({"autocast": torch.bfloat16}, (2,)),
]
"""The arguments, and the ZeRO stages with which CI runs them."""


@pytest.mark.parametrize(
    ("zero", "arguments"),
    [
        pytest.param(
            zero, arguments, marks=() if zero in short else pytest.mark.long, id=f"{'-'.join(arguments)}-{zero}"
        )
        for arguments, short in VARIANTS
        for zero in (1, 2, 3)
    ],
)
def test_three_replicas_have_the_bits_of_one_rank_through_a_kill(zero, arguments):
    reference = one_rank(**arguments)
    job = job_of(3, zero=zero, **arguments)
    job.train(3, [f"rank=1,step=2,at={'backward' if zero == 1 else 'scatter'}"])
    assert job.dead == {1}
    job.recover()
    job.train(3)
    assert_same(job, reference)


@pytest.mark.parametrize("zero", [1, 2, 3])
def test_no_weight_is_snapshotted_twice(zero):
    model = Model()
    if zero < 3:
        model.peft_config = {}
    entries = [entry for engine in job_of(3, zero=zero, model=model).engines for entry in engine.entries()]
    stored = sum(entry.tensor.numel() for entry in entries if entry.state == "weight" and not entry.shared)
    assert stored == sum(weight.numel() for weight in Model().parameters())


@pytest.mark.parametrize("listed", [False, True])
@pytest.mark.parametrize("layout", [{"zero": 3}, {"zero": 1}, {"stages": 2}], ids=str)
def test_a_rank_that_is_lost_before_the_first_snapshot_gets_the_initial_weights_again(layout, listed):
    reference = job_of(1, listed=listed, blocks=2, microbatches=2)
    job = job_of(2, listed=listed, blocks=2, microbatches=2, **layout)
    job.train(1, ["rank=1,step=1,at=backward"])
    for weight in nn.ModuleList(job.arguments.get("layers") or [job.arguments["model"]]).parameters():
        weight.data.add_(1)
    job.workers[1] = job._worker(1, 1)
    assert all(worker.report().of_trainer.can_start for worker in job.workers)
    job.enter(Form(2, tuple(Participant(rank, rank, 0, Source("live")) for rank in range(2)), 0, fresh=True))
    reference.train(1)
    job.train(1)
    assert_same(job, reference)


def test_a_rank_reports_the_smallest_job_in_which_its_shards_fit(monkeypatch):
    job = job_of(4, zero=3, microbatches=4)
    job.train(1)
    engine = job.engines[0]
    engine.identity = replace(engine.identity, elastic=True)
    # A weight, its gradient and AdamW's two states, and two snapshots without the gradient.
    shard_bytes = sum(weight.nbytes * (10 if weight.requires_grad else 3) for weight in Model().parameters()) // 4
    for share, fewest in ((0.1, 4), (0.6, 3), (2, 2), (5, 0)):
        monkeypatch.setattr(shard_room, "room", lambda share=share: Room(int(share * shard_bytes), "host"))
        assert job.workers[0].report().of_trainer.fewest_ranks == fewest


class Averaging(Block):
    def __init__(self):
        super().__init__()
        self.mean = nn.Parameter(torch.zeros(4, WIDTH), requires_grad=False)

    def forward(self, hidden):
        if self.training:
            self.mean.data = self.mean.lerp(hidden.detach().mean(0), 0.5)
        return super().forward(hidden - self.mean)


class Penalized(Block):
    def forward(self, hidden):
        return hidden + torch.autograd.grad(super().forward(hidden).sum(), hidden, create_graph=True)[0]


def around(block):
    return {"listed": True, "layers": [lambda: nn.Embedding(WORDS, WIDTH), block, lambda: nn.Linear(WIDTH, WORDS)]}


def test_a_recovery_does_not_mix_frozen_weights_that_differ_between_replicas():
    unbroken, job = (job_of(2, zero=1, **around(Averaging)) for _ in range(2))
    unbroken.train(3)
    job.train(3, ["rank=1,step=2,at=forward"])
    job.recover()
    job.train(3)
    assert job.losses == unbroken.losses


def test_a_gradient_inside_the_forward_pass_is_refused():
    with pytest.raises(ConfigError, match="computes a gradient in layer 1"):
        job_of(1, zero=2, **around(Penalized)).train(1)


def test_layers_that_zero_3_has_emptied_are_refused():
    block = Block()
    job_of(1, zero=3, **around(lambda: block))
    with pytest.raises(ConfigError, match="left these layers without weights"):
        job_of(1, zero=3, **around(lambda: block))


def test_zero_3_never_holds_more_than_two_blocks(monkeypatch):
    fetch, alive, counts = Shards.fetch, weakref.WeakSet(), []

    def watched(self, group, keys):
        work, complete = fetch(self, group, keys)
        alive.update(tensor.untyped_storage() for key, tensor in complete.items() if key[1].endswith("down.weight"))
        counts.append(len(alive))
        return work, complete

    monkeypatch.setattr(Shards, "fetch", watched)
    job = job_of(1, zero=3, blocks=6)
    job.train(1)
    assert (max(counts), len(alive)) == (2, 0)
    assert {weight.untyped_storage().nbytes() for weight in job.engines[0].model.module.parameters()} == {4}


def test_float32_sums_are_closer_to_the_exact_sum_and_the_same_in_a_pipeline():
    def error(**arguments):
        job = job_of(1, dtype=torch.bfloat16, microbatches=32, **arguments)
        weight, parts = job.engines[0].state.parameters[1, "blocks.0.up.weight"], []
        weight.register_hook(lambda gradient: parts.append(gradient.double()))
        _, gradients = job.workers[0].runner.compute(job.workers[0].snapshots.holdings)
        return (gradients[1, "blocks.0.up.weight"] - sum(parts)).norm() / sum(parts).norm()

    assert error(gradient_dtype=torch.float32) < 1e-7 < 1e-3 < error()
    jobs = job_of(4, stages=2, **MIXED), job_of(1, **MIXED)
    for job in jobs:
        job.train(2)
    assert_same(*jobs)


def test_a_transient_nan_is_redone_and_traced_to_its_rank():
    reference, job = job_of(1), job_of(3, zero=3)
    reference.train(2)
    job.train(2, ["rank=2,step=2,at=backward,kind=nan,layer=1"])
    assert [(one.cause, one.rank) for one in job.workers[0].session.redos] == [("transient", 2)]
    assert_same(job, reference)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"zero": 3, "stages": 2}, "ZeRO-3 needs a single stage"),
        ({"zero": 2, "schedule": "gpipe"}, "ZeRO-2 needs a single stage"),
        ({"zero": 4}, "zero must be 0, 1, 2 or 3"),
        ({"zero": 3, "optimizer": torch.optim.LBFGS}, "updates each parameter independently"),
        ({"gradient_dtype": torch.float16}, "gradient_dtype must be"),
        ({"tensor_parallel": 2, "tensor_slices": 3}, "not a multiple"),
        ({"tensor_parallel": 2, "listed": True}, "need model="),
    ],
)
def test_an_unsupported_combination_is_refused_at_the_start(arguments, message):
    with pytest.raises(ConfigError, match=message):
        job_of(2, **arguments)


def test_a_generation_retains_the_step_that_has_old_parity():
    job = job_of(1)
    job.train(2)
    job.enter(Form(2, (Participant(0, 0, 0, Source("live")),), 2, fallback_step=1))
    assert job.workers[0].snapshots.durability.fallback == 1
