"""A Trainer that postpones weight gradients has the bits of "1f1b". Ranks are threads."""

import math

import pytest
import torch

from holdfast.examples.model import DecoderConfig, build_layers, loss
from holdfast.proto.messages.rank import Form, Participant, Source
from holdfast.proto.planning.plan import INITIAL_PARTITION, Partition, Stage
from holdfast.runtime.trainer.pipeline import postponed
from holdfast.runtime.trainer.pipeline.split_backward import SplitBackward

from support import zoo
from support.threaded_job import ThreadedJob, assert_equal

pytestmark = pytest.mark.job
COMMON = {"optimizer": lambda parameters: torch.optim.AdamW(parameters, lr=0.01), "microbatch_size": 2}


def decoder(compiled=(), **more):
    torch.manual_seed(0)
    layers = [make() for make in build_layers(DecoderConfig(dim=16, layers=6, heads=2, tied=True))]
    for index in compiled:
        layers[index].compile(backend="aot_eager")
    rows = torch.randint(256, (64, 9))
    return {"layers": layers, "loss": loss, "data": [(row[:-1], row[1:]) for row in rows], **COMMON, **more}


def llama(**more):
    return {"model": zoo.build("llama", dropout=0.0), "data": zoo.data("llama"), **COMMON, **more}


@pytest.fixture
def halves(monkeypatch):
    """The bytes that each W has held."""
    seen, finish = [], SplitBackward.finish
    monkeypatch.setattr(SplitBackward, "finish", lambda self, *given: seen.append(self.nbytes) or finish(self, *given))
    return seen


def trained(ranks, steps, arguments):
    job = ThreadedJob(ranks, "exact", **arguments)
    job.train(steps)
    return job


@pytest.mark.parametrize(
    ("ranks", "make", "options"),
    [
        (2, decoder, {"checkpoint_activations": True, "autocast": torch.bfloat16}),
        (4, decoder, {"stages": 2, "accumulate": 2}),
        (2, llama, {"checkpoint_activations": True}),
        pytest.param(2, decoder, {"compiled": (2, 3), "exact": False}, marks=pytest.mark.long),
    ],
)
def test_the_default_schedule_has_the_bits_of_1f1b(halves, ranks, make, options):
    plain = trained(ranks, 2, make(microbatches=4, schedule="1f1b", **options))
    assert not halves
    split = trained(ranks, 2, make(microbatches=4, **options))
    assert halves
    assert_equal(split, plain)


def test_a_rank_with_little_memory_splits_fewer_passes_and_keeps_the_order_of_a_plain_sum(halves, monkeypatch):
    def ragged():
        arguments = decoder(microbatches=8, exact=False, shuffle=False, stages=2)
        lengths = [8, 8, 2, 2, 2, 2, 8, 8] * 8
        return arguments | {"data": [(x[:n], y[:n]) for (x, y), n in zip(arguments["data"], lengths, strict=True)]}

    roomy = trained(2, 1, ragged())
    everything = sorted(halves)
    halves.clear()
    room = everything[-1] // 2
    monkeypatch.setattr(postponed.Room, "__init__", lambda self, *_: vars(self).update(nbytes=room, can_double=False))
    monkeypatch.setattr(postponed.Room, "measure", lambda self, used: peaks.append(used))
    peaks = []
    assert_equal(trained(2, 1, ragged()), roomy)
    assert 0 < len(halves) < len(everything)
    assert 0 < max(peaks) <= room


@pytest.mark.parametrize(("obstacle", "last"), [(None, True), ("memory", False), ("buffer", False)])
def test_all_ranks_change_to_the_roomy_schedule_unless_one_of_them_cannot(monkeypatch, obstacle, last):
    answers = iter([True, obstacle != "memory"])
    monkeypatch.setattr(postponed.Room, "_can_double", lambda self: next(answers))
    arguments = decoder(microbatches=4, exact=False)
    if obstacle == "buffer":
        arguments["layers"][-1].register_buffer("seen", torch.zeros(1))
    job = ThreadedJob(2, "exact", **arguments)
    for step, is_roomy in enumerate([False, last, last], 1):
        job.train(step)
        assert [worker.runner._executor.is_roomy for worker in job.workers] == [is_roomy] * 2
    if last:
        assert_equal(job, trained(2, 3, decoder(microbatches=4, exact=False, schedule="1f1b")))


@pytest.mark.parametrize("passes_gib", [3, 4])
def test_an_accelerator_gives_half_of_its_spare_memory_once_the_optimizer_has_its_state(monkeypatch, passes_gib):
    monkeypatch.setattr(postponed, "spare_bytes", lambda device: 6 << 30)
    monkeypatch.setattr(torch.cuda, "max_memory_allocated", lambda device: (10 + passes_gib) << 30)
    monkeypatch.setattr(torch.cuda, "memory_allocated", lambda device: 10 << 30)
    room, found = postponed.Room(torch.device("cuda")), []
    for used in (0, 0, 2 << 30):
        room.measure(used)
        found.append(room.nbytes)
    assert found == [64 << 20, 3 << 30, 4 << 30]
    assert room.can_double == (passes_gib == 3)
    assert postponed.Room(torch.device("cpu")).nbytes == math.inf


def test_interleaved_stages_are_repartitioned_and_still_postpone(host, halves):
    job = ThreadedJob(2, "exact", manager_socket=host.manager_socket, **decoder(microbatches=4))
    assert job.engines[0].plan.hosted(0) == (0, 1, 4, 5)
    job.train(2)
    for worker in job.workers:
        worker.snapshots.wait_before_update()
    members = tuple(Participant(rank, 0, 0, Source("snapshot")) for rank in range(2))
    uneven = Partition(2, (Stage(3, (1,), (4,)), Stage(5, (0,), (4,))))
    job.enter(Form(job.generation + 1, members, 2, partition=uneven, kept=INITIAL_PARTITION))
    halves.clear()
    job.train(4)
    assert halves
    assert_equal(job, trained(1, 4, decoder(microbatches=4)))
