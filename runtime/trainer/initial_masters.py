"""Starts the master weights of `Trainer(model=..., dtype=...)` from the script's unrounded values.

The ranks have already agreed on the rounded weights (initial_weights.py). A master takes the value of the lowest rank
whose own unrounded value rounds to that weight, so it does not matter how the other ranks were seeded. If no rank has
such a value, the master starts from the weight. When the exchange is repeated before the first step, ranks that took
part in an earlier one are preferred. Invariant: all copies of a master start from the same value.
"""

from __future__ import annotations

import json
from typing import Any

from ..comm.group import Group
from ..layers.state import ModelState
from ..model.weight_residency import Weights
from ..recovery.peer import receive_parcel, send_parcel
from .weight_sync import digest_of_tensors


def share_initial_masters(weights: Weights, state: ModelState, group: Group) -> None:
    """Create the masters that any rank lacks, on all ranks that host them. Collective. Raises Fenced or PeerLost."""
    unrounded, masters = weights.unrounded, state.masters()
    lacking = {key[1]: state.parameters[key] for key, exists in masters.items() if not exists}
    rows = _exchange(group, {name: digest_of_tensors([weight]) for name, weight in lacking.items()})
    rounded = {name: digest for row in rows.values() for name, digest in row.items()}
    # Only values that this rank has already read are offered, because the others may be mapped from a file.
    offered = {
        name: digest_of_tensors([unrounded[name]])
        for name in rounded.keys() & unrounded.keys() & weights.agreed
        if digest_of_tensors([weights.rounded(name)]) == rounded[name]
    }
    rows = _exchange(group, [offered, sorted({name for _, name in masters} & rounded.keys()), sorted(weights.settled)])
    sources = {name: rank for rank in sorted(rows, reverse=True) for name in rows[rank][0]}
    sources |= {name: rank for rank in sorted(rows, reverse=True) for name in rows[rank][0].keys() & rows[rank][2]}
    for taker, (has, hosted, _) in sorted(rows.items()):
        for name in hosted:
            source = sources.get(name)
            if source is None or has.get(name) == rows[source][0][name]:
                continue
            if group.rank == source:
                send_parcel(group, taker, None, [(name, "weight", unrounded[name])])
            elif group.rank == taker:
                unrounded[name] = receive_parcel(group, source).tensors[name, "weight"]
    weights.settled |= {name for name, rank in sources.items() if rank == group.rank or name in rows[group.rank][1]}
    for key in masters:
        if key[1] in rounded:
            state.start_master(key, unrounded[key[1]] if key[1] in sources else None)


def _exchange(group: Group, value: Any) -> dict[int, Any]:
    return {rank: json.loads(row) for rank, row in group.allgather_bytes(json.dumps(value).encode()).items()}
