"""The guard against bad steps on an accelerator: a redo changes no bit, and a healthy step never waits for it."""

import math

import pytest
import torch
from torch import nn

from holdfast.runtime.base.guard.finite import FiniteCheck
from holdfast.runtime.base.state.owner import Entry
from holdfast.runtime.trainer.pipeline.evidence import Checked, Evidence

from support.scripts.lossy import DIM, WORDS, Block, Pairs
from support.threaded_job import Faults, ThreadedJob, assert_equal
from support.wrong_results import WrongResults, in_steps


def threaded(replicas, **changed):
    arguments = {
        "layers": [lambda: nn.Embedding(WORDS, DIM), Block],
        "loss": nn.functional.mse_loss,
        "optimizer": lambda parameters: torch.optim.AdamW(parameters, lr=0.01),
        "data": Pairs(words=True),
    }
    return ThreadedJob(replicas, "exact", replicas=replicas, microbatch_size=2, microbatches=2, **arguments | changed)


def redos(job):
    return [(one.step, one.cause, one.rank) for worker in job.workers for one in worker.session.redos]


def test_a_transient_fault_is_redone_and_one_that_repeats_is_tried_on_another_replica(host):
    job, alone = threaded(2, manager_socket=host.manager_socket), threaded(1)
    job.train(2, ["rank=1,step=1,at=forward:1,kind=nan", "rank=0,step=2,at=backward:0,kind=flip"])
    alone.train(2)
    assert job.engines[0].device.device.type == "cuda"
    assert redos(job) == [(1, "transient", 1), (2, "transient", 0)]
    assert_equal(job, alone)
    job = threaded(2, loss=lambda output, target: output.sum() * math.nan, skip_nonfinite=True)
    job.train(1)
    assert redos(job) == [(1, "data", -1)]


@pytest.mark.parametrize("exact", [True, False])
def test_an_audit_names_only_the_wrong_product_with_or_without_deterministic_kernels(exact):
    job, plain = threaded(2, audit_every=1, exact=exact), threaded(2, exact=exact)
    job.train(1)
    assert [audit.is_recomputed for audit in job.workers[0].session.sent if hasattr(audit, "products")] == [exact]
    in_steps(job.workers[1].runner, WrongResults(lambda call: call == 5))
    job.train(2)
    plain.train(2)
    assert redos(job) == [(2, "transient", 1)]
    assert job.workers[0].session.redos[0].operator in ("aten.mm", "aten.addmm")
    assert_equal(job, plain)


def test_the_guard_copies_nothing_to_the_host_in_a_healthy_step(mock):
    job = threaded(1)
    job.train(1)
    engine, holdings = job.engines[0], job.workers[0].snapshots.holdings
    start = mock.bytes_to_host()
    job.workers[0].runner.attempt(holdings, None)
    unguarded = mock.bytes_to_host() - start
    engine.prefetcher.source.rewind()
    job.workers[0].runner.compute(holdings)
    assert mock.bytes_to_host() - start == 2 * unguarded > 0


def test_neither_checksums_nor_the_scan_wait_for_the_kernels_of_the_next_step(mock):
    job = threaded(1)
    device = job.engines[0].device
    weight = torch.ones(4, device=device.device)
    with mock.lag(60_000):
        weight.mul_(math.inf)
        mark = device.mark()
        later = torch.cuda.current_stream().record_event()
        Evidence(1, Faults(0)).checksum(Checked.FORWARD, 0, 0, [weight])
        assert len(FiniteCheck(lambda step, entry: entry).nonfinite([Entry("0.weight", "weight", weight)], mark)) == 1
        assert not later.query()
        torch.cuda.synchronize()
    assert later.query()
