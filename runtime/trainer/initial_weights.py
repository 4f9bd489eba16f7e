"""Makes all ranks start from the same weights, however each process was seeded when it built the model.

As with DDP, the values are those of the lowest rank. Only tensors whose digests differ are sent, and a rank reads only
the weights that it hosts, except the lowest one, which compares all. A rank that already has the job's values keeps
them and is preferred as a source, because a failure or a repartition before the first step repeats this exchange.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping

import torch
from torch import nn

from holdfast.proto.errors import ConfigError

from ..comm.group import Group
from ..model.split import SplitModel
from ..recovery.peer import receive_parcel, send_parcel
from .initial_masters import share_initial_masters
from .weight_sync import digest_of_tensors, tensors_of


def choose_sources(
    wanted: Collection[str], agreed: Mapping[int, Collection[str]], known: Mapping[int, Collection[str]]
) -> dict[str, int]:
    """Map each name to the rank that provides its value. Raises ConfigError if no rank has one."""
    sources = {}
    for name in sorted(wanted):
        having = [rank for names in (agreed, known) for rank in sorted(names) if name in names[rank]]
        if not having:
            raise ConfigError(f"no rank has a value of {name}: an earlier Trainer stored it on a rank that was lost")
        sources[name] = having[0]
    return sources


def share_initial_weights(model: SplitModel, modules: Mapping[int, nn.Module], group: Group) -> None:
    """Load the job's initial weights and buffers into the hosted `modules`. Collective. Raises Fenced or PeerLost."""
    weights, parts = model.weights, model.parts
    hosted: dict[str, list[torch.Tensor]] = {}
    for module in modules.values():
        for name, tensor in tensors_of(module).items():
            hosted.setdefault(name, []).append(tensor.detach())

    def value(name: str) -> torch.Tensor:
        found = weights.initial(name) if name in parts.parameters else model.module.get_buffer(name)
        assert found is not None
        return found

    hosted = {name: places for name, places in hosted.items() if name in parts.parameters or name in parts.buffers}
    wanted = {name: digest_of_tensors(places[:1]) for name, places in hosted.items() if name not in weights.agreed}
    known = weights.known | parts.buffers.keys()
    sent = group.allgather_bytes(json.dumps([wanted, sorted(weights.agreed & known), sorted(known)]).encode())
    rows = {rank: json.loads(row) for rank, row in sent.items()}
    agreed, having = ({rank: {*row[part]} for rank, row in rows.items()} for part in (1, 2))
    sources = choose_sources({name for row in rows.values() for name in row[0]}, agreed, having)
    own = {n: wanted.get(n) or digest_of_tensors([value(n)]) for n, rank in sources.items() if rank == group.rank}
    differing = [[rank, [n for n in own if row[0].get(n, own[n]) != own[n]]] for rank, row in rows.items()]
    for source, row in group.allgather_bytes(json.dumps([one for one in differing if one[1]]).encode()).items():
        for taker, names in json.loads(row):
            for name in names if group.rank in (source, taker) else ():
                if group.rank == source:
                    send_parcel(group, taker, None, [(name, "weight", value(name))])
                else:
                    received = receive_parcel(group, source).tensors[name, "weight"]
                    for place in hosted[name]:
                        place.copy_(received)
    weights.agreed |= hosted.keys() | own.keys()
    weights.filled |= weights.hosted
    if model.mastered is not None:
        share_initial_masters(weights, model.mastered, group)
