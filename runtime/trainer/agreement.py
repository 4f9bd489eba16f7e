"""The values that all ranks exchange and check before a generation starts training.

    step, loss scale, scheduler position    must be equal on every rank that has them
    settings of a parameter's group         must be equal for all copies of it: replicas, shadows and tied weights

Stages may otherwise have different groups and learning rates (layer-wise rates, or Muon alongside AdamW). Settings
other than numbers and strings are not compared, because a function has a different address in every process.
"""

import json
import logging
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch

from holdfast.proto.errors import ConfigError
from holdfast.proto.lease import Phase
from holdfast.proto.messages.rank import ReplayDiffers
from holdfast.proto.recovery.durability import Holdings
from holdfast.proto.recovery.fallback import stage_numbers
from holdfast.proto.recovery.neighbours import LayerLayout, start_warning

from ..base.device.determinism import NOT_REPEATABLE, is_repeatable
from ..base.rank.session import Session
from .comm.group import allgather_json
from .engine import Engine
from .layers.tied_weights import Tie, agree
from .lr_overrides import GroupSettings

log = logging.getLogger(__name__)


def agree_on_start(
    engine: Engine, session: Session, holdings: Holdings, left: Sequence[str]
) -> tuple[tuple[Tie, ...], str, list[Holdings]]:
    """Compare the ranks' positions, parameters and snapshots. Collective. Raises ConfigError if they disagree.

    `left` has OptimizerOverrides.parting() of the ranks that have left. Returns the tied weights that are trained, why
    the run is inexact from here on (empty if it is exact), and the holdings of all ranks.
    """
    group = engine.group
    lease = session.lease
    lease.renew(Phase.USER)
    data = engine.prefetcher.report(engine.step)
    names = [f"{layer}.{name}" for layer, name in engine.worked]
    schedule = getattr(engine.state.scheduler, "last_epoch", None)
    position = {"step": engine.step, "loss scale": engine.scaler.scale, "position of the schedule": schedule}
    layers: dict[str, Any] = {"names": names, "position": position}
    layers["outside"] = [*engine.outside.essential, *engine.state.left_behind]
    layers["by_hand"] = engine.adjustments.report(engine.step)
    layers |= {"ties": [tie.names for tie in engine.ties], "groups": settings(engine.state.groups())}
    layers["kinds"] = [*engine.kinds().items()] if engine.lossy.allowed else []
    lease.renew(Phase.WAITING)
    rows = group.allgather_bytes(json.dumps(layers).encode())
    own = allgather_json(group, [data, holdings, engine.identity.host, engine.loop.report(), engine.unrepeatable])
    engine.hosts = {rank: host for rank, (_, _, host, *_) in own.items()}
    engine.loop.agree(copies for *_, copies, _ in own.values())
    lease.renew(Phase.RECOVERING)
    first = {row: rank for rank, row in reversed(rows.items())}  # the replicas of a stage send identical rows
    reports = {rank: json.loads(rows[rank]) for rank in sorted(first.values())}
    stages = list(reports.values())
    is_first = not (engine.all_kinds or engine.identity.incarnation or engine.rank)
    engine.all_kinds = {layer: kind for row in stages for layer, kind in row["kinds"]}
    if is_first:
        _warn_of_edges(engine, {rank: [layer for layer, _ in row["kinds"]] for rank, row in reports.items()})
    ties = agree([row["ties"] for row in stages], [row["names"] for row in stages])
    tied = {name for tie in ties for name in tie.names}
    engine.lossy.boosts.exempt(p for (layer, name), p in engine.state.trained.items() if f"{layer}.{name}" in tied)
    check_position({rank: row["position"] for rank, row in reports.items()})
    check_settings({rank: row["groups"] for rank, row in reports.items()}, ties)
    other = engine.prefetcher.agree(engine.step, {rank: data for rank, (data, *_) in own.items()})
    if engine.prefetcher.changes:
        session.changed_data(engine.step, engine.prefetcher.changes)
        engine.prefetcher.changes = ()
    by_hand, groups = ([one for row in stages for one in row[key]] for key in ("by_hand", "groups"))
    by_hand += [one for text in left for one in json.loads(text)]
    forgotten = ", ".join(sorted({name for row in stages for name in row["outside"]}))
    engine.unrepeatable = max((found for *_, found in own.values() if found is not None), default=None)
    differs = engine.unrepeatable if is_repeatable(engine.device.device) else NOT_REPEATABLE
    unknown = engine.adjustments.agree(engine.step, by_hand, groups)
    forgotten = forgotten and f"no snapshot includes {forgotten}"
    if not engine.lossy.allowed:
        _require_state(session, engine.step, data=other, settings=unknown, forgotten=forgotten)
    notes = (other, unknown, forgotten, "" if group.generation <= 1 and not engine.step else differs)
    if other := "; ".join(filter(None, notes)):
        engine.lossy.began(engine.step + 1)
    return ties, other, [Holdings(*held) for _, held, *_ in own.values()]


def _require_state(session: Session, step: int, *, data: str, settings: str, forgotten: str) -> None:
    """Return only if the job may continue with these losses. Each is a description, or empty."""
    if forgotten and step:
        session.require(step, forgotten)
    if data:
        session.require(step, data, "data")
    if settings and session.managed and not session.allows("all"):  # New processes run the loop that has made them.
        session.send(ReplayDiffers(session.generation, step + 1))
        session.await_end()


def _warn_of_edges(engine: Engine, hosted: Mapping[int, Sequence[int]]) -> None:
    """Log which stages have no neighbours to be rebuilt from. `hosted` has the layers of at least one rank of each."""
    mode = engine.lossy.mode
    stages = stage_numbers(hosted)
    rebuilds = mode in ("neighbours", "neighbours+") or (mode == "auto" and any(stages.values()))
    if rebuilds and (warning := start_warning(mode, LayerLayout.of(engine.all_kinds, {}, hosted), stages)):
        log.warning("%s", warning)


def settings(groups: Iterable[Mapping[str, Any]]) -> list[GroupSettings]:
    """Extract the comparable settings from the groups in ModelState.metadata()."""
    return [
        ({key: plain for key, value in group.items() if key != "names" and (plain := _plain(value))}, group["names"])
        for group in groups
    ]


def _plain(value: Any) -> str:
    """Format numbers and strings without loss. Returns an empty string for any other value."""
    if isinstance(value, torch.Tensor) and value.numel() == 1:
        value = value.item()
    if isinstance(value, (list, tuple)):
        parts = [_plain(item) for item in value]
        return f"({', '.join(parts)})" if "" not in parts and parts else ""
    return repr(value) if isinstance(value, (int, float, str)) else ""


def check_position(reports: Mapping[int, Mapping[str, Any]]) -> None:
    """Raise ConfigError if the ranks report different values for a key. None means that a rank has no value."""
    for key in next(iter(reports.values())):
        known = {rank: row[key] for rank, row in reports.items() if row[key] is not None}
        if len(set(map(str, known.values()))) > 1:
            raise ConfigError(f"the ranks disagree on the {key} that they resume with: {known}")


def check_settings(reports: Mapping[int, Sequence[GroupSettings]], ties: Iterable[Tie]) -> None:
    """Raise ConfigError if two copies of a parameter have different optimizer settings. `reports` is keyed by rank."""
    first = {name: tie.names[0] for tie in ties for name in tie.names}
    seen: dict[str, tuple[int, str, Mapping[str, Any]]] = {}
    for rank, groups in reports.items():
        for ours, names in groups:
            for name in names:
                other, its, theirs = seen.setdefault(first.get(name, name), (rank, name, ours))
                if ours != theirs:
                    key = min(key for key in {*ours, *theirs} if ours.get(key) != theirs.get(key))
                    one, two = (f"{where.get(key, 'none')}" for where in (theirs, ours))
                    raise ConfigError(
                        f"one parameter would be updated in two ways: the optimizer's {key} is {one} for {its} on rank "
                        f"{other}, and {two} for {name} on rank {rank}"
                    )
