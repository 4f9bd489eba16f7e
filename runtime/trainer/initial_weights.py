"""Makes all ranks start from the same weights, however each process was seeded when it built the model.

As with DDP, the values are those of the lowest rank. Only tensors whose digests differ are sent, and a rank reads only
the weights that it hosts, except the lowest one, which compares all. A rank that already has the job's values keeps
them and is preferred as a source, because a failure or a repartition before the first step repeats this exchange.
"""

from collections.abc import Collection, Mapping, Sequence

import torch
from torch import nn

from holdfast.proto.errors import ConfigError

from .comm.group import Group, allgather_json
from .comm.peer import fan_out, receive_parcel, send_parcel
from .layers.state import ModelState
from .model.split import SplitModel
from .model.weight_residency import Weights
from .parameters.registered import tensors_of
from .weight_sync import digest_of_tensors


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

    wanted = {name: digest_of_tensors(places[:1]) for name, places in hosted.items() if name not in weights.agreed}
    known = weights.known | parts.buffers.keys()
    rows = allgather_json(group, [wanted, sorted(weights.agreed & known), sorted(known)])
    agreed, having = ({rank: {*row[part]} for rank, row in rows.items()} for part in (1, 2))
    sources = choose_sources({name for row in rows.values() for name in row[0]}, agreed, having)
    own = {n: wanted.get(n) or digest_of_tensors([value(n)]) for n, rank in sources.items() if rank == group.rank}
    differing = {n: [rank for rank, row in rows.items() if row[0].get(n, own[n]) != own[n]] for n in own}
    for source, row in allgather_json(group, {name: ranks for name, ranks in differing.items() if ranks}).items():
        for name, takers in row.items():
            received = _broadcast(group, source, takers, value(name) if group.rank == source else None)
            if received is not None:
                for place in hosted[name]:
                    place.copy_(received)
    weights.agreed |= hosted.keys() | own.keys()
    weights.filled |= weights.hosted
    if model.mastered is not None:
        share_initial_masters(weights, model.mastered, group)


def fill_divided(model: SplitModel, state: ModelState, group: Group) -> None:
    """Like share_initial_weights(), if ranks have only parts of the weights. One layer at a time is complete."""
    if all(allgather_json(group, state.filled).values()):
        return
    state.filled, masters, done = False, state.masters(), set[str]()
    buffers = {name for module in state.modules.values() for name in tensors_of(module)} & model.parts.buffers.keys()
    for layer in model.layers:
        names = tensors_of(layer).keys() - done
        done |= names
        wanted = names & (model.weights.hosted | buffers)
        offered = names if group.rank == group.ranks[0] else wanted
        values = model.weights.complete_values(offered)
        values |= {name: model.module.get_buffer(name) for name in offered & model.parts.buffers.keys()}
        rows = allgather_json(group, [sorted(wanted), {n: digest_of_tensors([t]) for n, t in sorted(values.items())}])
        needed, known = {name for row in rows.values() for name in row[0]}, {rank: row[1] for rank, row in rows.items()}
        for name, source in choose_sources(needed, {}, known).items():
            takers = [rank for rank, row in rows.items() if name in row[0] and row[1].get(name) != known[source][name]]
            if (received := _broadcast(group, source, takers, values.get(name))) is not None:
                values[name] = values[name].copy_(received) if name in buffers else received
        for key in (key for key in state.weights if key[1] in wanted):
            state.start_weight(key, value := values[key[1]])
            if key in masters:
                state.start_master(key, value if value.itemsize > state.weights[key].itemsize else None)
    assert all(name in done and name in model.weights.hosted for _, name in state.weights), "a weight has no value"
    state.filled = True


def share_initial_masters(weights: Weights, state: ModelState, group: Group) -> None:
    """Create the masters that any rank lacks, on all ranks that host them. Collective. Raises Fenced or PeerLost.

    With `dtype`, masters start from the script's unrounded values. A master takes the value of the lowest rank whose
    own unrounded value rounds to that weight, so it does not matter how the other ranks were seeded. If no rank has
    such a value, the master starts from the weight. When the exchange is repeated before the first step, ranks that
    took part in an earlier one are preferred. Invariant: all copies of a master start from the same value.
    """
    unrounded, masters = weights.unrounded, state.masters()
    lacking = {key[1]: state.parameters[key] for key, exists in masters.items() if not exists}
    rows = allgather_json(group, {name: digest_of_tensors([weight]) for name, weight in lacking.items()})
    rounded = {name: digest for row in rows.values() for name, digest in row.items()}
    # Only values that this rank has already read are offered, because the others may be mapped from a file.
    offered = {
        name: digest_of_tensors([unrounded[name]])
        for name in rounded.keys() & unrounded.keys() & weights.agreed
        if digest_of_tensors([weights.rounded(name)]) == rounded[name]
    }
    rows = allgather_json(
        group, [offered, sorted({name for _, name in masters} & rounded.keys()), sorted(weights.settled)]
    )
    sources = {name: rank for rank in sorted(rows, reverse=True) for name in rows[rank][0]}
    sources |= {name: rank for rank in sorted(rows, reverse=True) for name in rows[rank][0].keys() & rows[rank][2]}
    for name, source in sorted(sources.items()):
        digest = rows[source][0][name]
        takers = [rank for rank, (has, hosted, _) in rows.items() if has.get(name) != digest and name in hosted]
        if (received := _broadcast(group, source, takers, unrounded.get(name))) is not None:
            unrounded[name] = received
    weights.settled |= {name for name, rank in sources.items() if rank == group.rank or name in rows[group.rank][1]}
    for key in masters:
        if key[1] in rounded:
            state.start_master(key, unrounded[key[1]] if key[1] in sources else None)


def _broadcast(group: Group, source: int, takers: Sequence[int], value: torch.Tensor | None) -> torch.Tensor | None:
    """Send the `value` of `source` to the `takers`, and return it on those."""
    for sender, receiver in fan_out(source, takers):
        if group.rank == sender:
            assert value is not None
            send_parcel(group, receiver, None, [("", "weight", value)])
        elif group.rank == receiver:
            value = receive_parcel(group, sender).tensors["", "weight"]
    return value if group.rank in takers else None
