"""Setups that run alone from a record, and whose process groups are connected afterwards underneath DDP and FSDP2."""

import hashlib
import os
from datetime import timedelta
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

from holdfast.benchmarks.testing.ranks import run_ranks
from holdfast.runtime.protect.restart.groups.registry import ProcessGroups
from holdfast.runtime.protect.restart.groups.setup_record import NotRecorded, SetupRecord
from holdfast.runtime.protect.state.ddp_buckets import fix_buckets

from support import warm


def set_up(rank, kind, prefix):
    """A script up to protect(). In a process that is alone, `prefix` is None."""
    store = {"store": dist.PrefixStore(prefix, rank.store)} if prefix else {}
    dist.init_process_group("gloo", rank=rank.rank, world_size=rank.world_size, **store)
    seed = [1234 if rank.rank == 0 else None]
    dist.broadcast_object_list(seed)
    names = [None] * rank.world_size
    dist.all_gather_object(names, f"rank {rank.rank}")
    pair = dist.new_group([0, 1])
    if rank.rank < 2:
        dist.barrier(pair)
    assert (dist.get_backend(), names) == ("gloo", ["rank 0", "rank 1", "rank 2"])
    torch.manual_seed(seed[0])
    model = nn.Sequential(nn.Linear(9, 30), nn.BatchNorm1d(30), nn.Linear(30, 9))
    if kind == "ddp":
        return nn.parallel.DistributedDataParallel(model)
    fully_shard(model[0])
    return fully_shard(model)


def train(rank, model):
    if isinstance(model, nn.parallel.DistributedDataParallel):
        fix_buckets(model)
    optimizer = torch.optim.AdamW(model.parameters())
    for step in range(3):
        model(torch.randn(4, 9, generator=torch.Generator().manual_seed(10 * step + rank.rank))).sum().backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()
        optimizer.zero_grad()
    tensors = [one.full_tensor() if isinstance(one, DTensor) else one for one in model.parameters()]
    dist.destroy_process_group()
    return hashlib.sha256(b"".join(one.detach().numpy().tobytes() for one in tensors)).hexdigest()


def three_ways(rank, kind):
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    digests = [train(rank, set_up(rank, kind, "plain"))]
    groups = ProcessGroups.install()
    model = set_up(rank, kind, "recorded")
    record = groups.end_setup().encode()
    digests.append(train(rank, model))
    groups.__init__(SetupRecord.decode(record))  # as in a new process
    model = set_up(rank, kind, None)
    dist.distributed_c10d._add_ephemeral_timeout_for_all_pgs(timedelta(seconds=1))  # as after a hit in inductor's cache
    groups.end_setup()
    groups.connect(dist.PrefixStore("restart", rank.store))
    return {"digests": [*digests, train(rank, model)], "record_bytes": len(record)}


@pytest.mark.parametrize("kind", ["ddp", pytest.param("fsdp", marks=pytest.mark.long)])
def test_training_has_the_bits_of_plain_gloo_while_a_setup_is_recorded_and_after_a_setup_from_the_record(kind):
    results = run_ranks(f"{Path(__file__).resolve()}:three_ways", 3, {"kind": kind}, popen=warm.Popen)
    assert len({digest for result in results for digest in result["digests"]}) == 1
    assert all(result["record_bytes"] < 4 * 2 * 9 * 30 for result in results)  # less than the weights


def batch_on_a_backend_that_coalesces(rank):
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    groups = ProcessGroups.install()
    dist.init_process_group("gloo", rank=0, world_size=1, store=rank.store)
    groups.end_setup()
    dist.group.WORLD.inner = inner = mock.Mock()
    inner.send.return_value = inner.recv.return_value = None  # as NCCL does within a batch
    works = dist.batch_isend_irecv([dist.P2POp(one, torch.ones(1), 0) for one in (dist.isend, dist.irecv)])
    calls = [name for name, *_ in inner.method_calls if name != "_get_backend"]
    return {"calls": calls, "returns_the_batch": works == [inner._end_coalescing.return_value]}


def test_a_batch_of_sends_and_receives_is_coalesced_on_the_inner_group():
    (result,) = run_ranks(f"{Path(__file__).resolve()}:batch_on_a_backend_that_coalesces", 1, {}, popen=warm.Popen)
    assert result == {"calls": ["_start_coalescing", "send", "recv", "_end_coalescing"], "returns_the_batch": True}


def test_a_setup_that_differs_from_the_record_is_not_answered():
    def recorded():
        record = SetupRecord()
        record.add("0", "allreduce", [torch.ones(2)], None)
        return SetupRecord.decode(record.encode())

    for call in (("1", "allreduce", 2), ("0", "broadcast", 2), ("0", "allreduce", 3)):
        with pytest.raises(NotRecorded):
            recorded().answer(*call[:2], [torch.zeros(call[2])])
    with pytest.raises(NotRecorded, match="has not repeated"):
        recorded().check_answered()
    record, output = recorded(), torch.zeros(2)
    record.answer("0", "allreduce", [output])
    assert output.tolist() == [1, 1]
    with pytest.raises(NotRecorded, match="after the last"):
        record.answer("0", "barrier", [])
