"""Measures how far an elastic job with ZeRO can shrink before this rank's shards outgrow its memory.

Only the shards, their gradients and their snapshots count, so a size that passes may still be too small.

The activations are not known at the start, and all stages are taken to shrink evenly.
"""

from typing import Final

from holdfast.ckpt.memory.memfd import room

from ..base.device.backend import spare_bytes
from .engine import Engine

_SNAPSHOTS: Final = 2


def fewest_replicas(replicas: int, *, shard_bytes: int, free_bytes: int) -> int:
    """How many of `replicas` can hold all their shards, if each may take `free_bytes` more."""
    return -(-replicas * shard_bytes // max(1, shard_bytes + max(0, free_bytes)))


def fewest_ranks(engine: Engine) -> int:
    """The smallest job in which the shards fit, or 0 if they set no limit."""
    identity = engine.identity
    shards = engine.state.shards
    if not identity.elastic or shards is None or not shards.cuts:
        return 0
    present = {(entry.name, entry.state): entry for entry in engine.entries()}
    expected = {(entry.name, entry.state): entry for entry in engine.future_entries()} | present
    sharded = {key: entry for key, entry in expected.items() if shards.region(*key) is not None and not entry.shared}
    state_bytes = sum(entry.tensor.nbytes for entry in sharded.values())
    pending_bytes = sum(entry.tensor.nbytes for key, entry in sharded.items() if key not in present)
    weights = [entry for entry in sharded.values() if entry.state == "weight"]
    device_bytes = state_bytes
    if shards.stage < 3:  # Except for routed experts, these shards are views of the complete weights.
        routed_bytes = sum(shards.shard(key).nbytes for key in shards.routed)
        device_bytes -= sum(entry.tensor.nbytes for entry in weights) - routed_bytes
    if shards.stage > 1:  # The gradients.
        device_bytes += sum(entry.tensor.nbytes for entry in weights if not entry.frozen)
    host_free_bytes = room().available_bytes // identity.local_ranks
    device = engine.device.device
    if device.type == "cpu":
        needs = [(device_bytes + _SNAPSHOTS * state_bytes, host_free_bytes - pending_bytes)]
    else:
        needs = [(_SNAPSHOTS * state_bytes, host_free_bytes), (device_bytes, spare_bytes(device) - pending_bytes)]
    replicas = max(len(cut.holders) for cut in shards.cuts.values())
    fewest = max(fewest_replicas(replicas, shard_bytes=used, free_bytes=free) for used, free in needs)
    ranks = len({rank for stage in engine.division.stages for rank in stage.ranks}) or identity.world_size
    return ranks * fewest // replicas if fewest > 1 else 0
