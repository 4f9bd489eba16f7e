"""Chooses each rank's recovery source, including inexact ones when no snapshot of the last step exists. No I/O.

    live         the current state in the rank's own memory
    ready        the rank was interrupted at the barrier, and applies its own final gradients
    exact        a replica, a snapshot or parity of the current step (resume_step.py)
    stale        this rank alone goes back to an older snapshot, including its optimizer state
    neighbours   the rank is rebuilt from the adjacent stages (neighbours.py), or from its own older weights (choice.py)
    disk         all ranks go back to a checkpoint, which is exact but older

    mode exact                    live/ready/exact, all at one step
    mode stale | neighbours(+)    live/ready/exact, then that source, then disk
    mode auto                     decide_resume from memory; then stale or neighbours for each lost rank; then disk

A layer that no live layer resembles comes from its initial weights, but only if not even a checkpoint is left.

The ranks of a protected script have no live state after a failure. lost_stages.py decides for those.

With stale and neighbours, the other ranks do not roll back: the job stays at the newest step that a survivor applied.
The barrier makes that possible, because if one rank has applied a step, every survivor has applied it or has its final
gradients. Invariants:

* A rank's source is exact whenever it and its replicas have an exact source for the current step.
* All ranks that host the same layers resume from the same state.
* In mode exact, no rank goes back further than decide_resume requires.
* The same reports give the same result.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import Final, Literal

from ..ids import NO_STEP
from ..messages.rank import Join, Source
from .choice import RebuildChoice
from .kinds import FROZEN
from .lost_stages import decide_for_stages
from .neighbours import LayerLayout, named_layers, plan_rebuild
from .resume_step import (
    Impossible,
    Reachable,
    Resume,
    choose_sources,
    decide_resume,
    held_everywhere,
    ranks_without_source,
)

Mode = Literal["exact", "neighbours", "neighbours+", "stale", "auto"]
MODES: Final[tuple[Mode, ...]] = ("exact", "neighbours", "neighbours+", "stale", "auto")
INEXACT: Final = ("stale", "neighbours")
"""The recovery sources after which a run no longer equals an uninterrupted one."""


def decide(
    mode: str, reports: Sequence[Join], reachable: Reachable | None = None, *, solo: bool = False
) -> Resume | Impossible:
    """Choose the resume step and each rank's source. With `solo`, each rank restores alone and exactly."""
    reachable = reachable or {}
    if not solo and any(report.of_script.layers for report in reports):
        return decide_for_stages(reports, reachable)
    newest = max((_lending(report).live_step for report in reports), default=NO_STEP)
    if newest == NO_STEP or solo:
        return decide_resume(reports, reachable, solo=solo)
    step = _present(reports, newest)
    if mode == "exact":
        return _exactly(reports, step, reachable)
    return decide_inexact(mode, reports, reachable, lambda usable: _exactly(usable, step, reachable), reports)


def decide_inexact(
    mode: str,
    reports: Sequence[Join],
    reachable: Reachable,
    exactly: Callable[[Sequence[Join]], Resume | Impossible],
    before: Sequence[Join],
) -> Resume | Impossible:
    """Try the sources of a mode other than "exact" in their order. Some rank must have a live state.

    Args:
        reports: The ranks under the partition that they will train with. One whose layers move has no live state.
        exactly: Returns the best exact decision for such reports.
        before: The ranks as they joined.
    """
    before = [*map(_lending, before)]
    step = _present(before, max(report.live_step for report in before))
    present = [_at(report, step) for report in reports]
    live = {report.rank: report.of_trainer.layers for report in before if _at(report, step).live_step == step}
    if mode == "auto":
        # A checkpoint is exact but old, so it comes last unless it has the current step.
        memory = exactly([replace(report, disk=report.disk & {step}) for report in reports])
        if isinstance(memory, Resume) and not memory.fresh:
            return memory
    found = _with_fallbacks(mode, present, step, reachable, live)
    if isinstance(found, Resume):
        return _with_ready(found, reports)
    back = exactly(reports)
    if isinstance(back, Resume) and not back.fresh:
        return back
    found = _with_fallbacks(mode, present, step, reachable, live, initial=True)
    return _with_ready(found, reports) if isinstance(found, Resume) else found


def _exactly(reports: Sequence[Join], step: int, reachable: Reachable) -> Resume | Impossible:
    """The newest step that all ranks can reach exactly. Ranks that have `step` ready may apply or discard it."""
    applied = decide_resume([_at(report, step) for report in reports], reachable)
    if isinstance(applied, Resume) and applied.step == step:
        return _with_ready(applied, reports)
    return decide_resume(reports, reachable)


def stages(reports: Sequence[Join]) -> dict[int, int]:
    """Rank -> number of its stage."""
    return stage_numbers({report.rank: tuple(report.layers) for report in reports})


def stage_numbers(hosted: Mapping[int, Sequence[int]]) -> dict[int, int]:
    """Rank -> number of its stage. Ranks that host the same layers form one stage."""
    ordered = {rank: tuple(sorted(layers)) for rank, layers in hosted.items()}
    numbers = {layers: number for number, layers in enumerate(sorted({*ordered.values()}))}
    return {rank: numbers[layers] for rank, layers in ordered.items()}


def announce(sources: Mapping[int, Source], numbers: Mapping[int, int], step: int) -> str:
    """Describe the inexact sources of a generation for the operator; empty if all are exact."""
    lines: dict[str, None] = {}
    for rank, source in sorted(sources.items(), key=lambda item: (numbers[item[0]], item[0])):
        if source.kind == "stale":
            age = step - source.step
            text = f"stage {numbers[rank]} went back alone to step {source.step} ({age} step{'s' * (age != 1)} old)"
        elif source.checkpoint_step:
            text = RebuildChoice("checkpoint", checkpoint_step=source.checkpoint_step).line(numbers[rank])
        elif source.kind == "neighbours":
            text = RebuildChoice().line(numbers[rank])
        else:
            continue
        lines[text] = None
    return "; ".join(lines)


def layout_of(reports: Sequence[Join], live: Mapping[int, Collection[int]] | None = None) -> LayerLayout:
    """The layout of all layers, assembled from the ranks' reports and the layers that the `live` ranks have."""
    kinds = {layer: kind for report in reports for layer, kind in report.of_trainer.layers.items()}
    return LayerLayout.of(kinds, live or {}, {report.rank: report.of_trainer.layers for report in reports})


def _lending(report: Join) -> Join:
    """The report of a rank as a source of weights, for which an incomplete update is good enough."""
    if report.of_trainer.partial_step <= 0:
        return report
    if report.of_trainer.reported_step == report.of_trainer.partial_step:
        return replace(report, live_step=report.of_trainer.partial_step)
    return report.with_trainer(ready_step=report.of_trainer.partial_step)


def _present(reports: Sequence[Join], newest: int) -> int:
    """The newest applied step, or the one before if some ranks have it only ready and none has the barrier result."""
    ready = any(report.of_trainer.ready_step == newest for report in reports)
    reported = any(report.live_step == newest == report.of_trainer.reported_step for report in reports)
    return newest - 1 if ready and not reported else newest


def _at(report: Join, step: int) -> Join:
    """The report, with a step that is ready counted as applied."""
    return replace(report, live_step=step) if report.of_trainer.ready_step == step != report.live_step else report


def _with_ready(decision: Resume, reports: Sequence[Join]) -> Resume:
    """Change the source to "ready" for ranks that have yet to apply the resume step."""
    live = {report.rank: report.live_step for report in reports}
    sources = {
        rank: Source("ready") if source.kind == "live" and live[rank] != decision.step else source
        for rank, source in decision.sources.items()
    }
    return replace(decision, sources=sources)


def _with_fallbacks(
    mode: str,
    reports: Sequence[Join],
    step: int,
    reachable: Reachable,
    live: Mapping[int, Collection[int]],
    *,
    initial: bool = False,
) -> Resume | Impossible:
    """Resume at `step`, giving each rank without an exact source the inexact source that `mode` allows.

    With `initial`, layers that no live layer resembles may continue from their initial weights.
    """
    without = {*ranks_without_source(reports, step, reachable)}
    # Shards are useless without the rest of their weights, which only a live replica has.
    damaged = {_stage_of(report) for report in reports if report.rank in without}
    damaged -= {_stage_of(report) for report in reports if report.live_step == step}
    without |= {report.rank for report in reports if report.of_trainer.sharded and _stage_of(report) in damaged}
    is_divided = any(report.of_trainer.sharded or report.of_trainer.tensor_parallel > 1 for report in reports)
    # A replica that alone could read the step from disk uses its peers' source, or they would diverge.
    lost = [report.rank for report in reports if not without.isdisjoint((report.rank, *report.peers))]
    sources = choose_sources(reports, step, reachable)
    by_rank = {report.rank: report for report in reports}
    layout = layout_of(reports, live)
    held = held_everywhere(reports, reachable)
    failed: dict[int, str] = {}
    for rank in lost:
        report = by_rank[rank]
        older = _older(report, step, held) if mode in ("stale", "auto") and not is_divided else NO_STEP
        if older != NO_STEP:
            sources[rank] = Source("stale", step=older)
            continue
        seen = layout.seen_by(rank, report.of_trainer.tensor_parallel)
        missing = plan_rebuild(seen, rank, live, {}, layers=report.of_trainer.layers).missing
        frozen = [
            u for u, kind in report.of_trainer.layers.items() if FROZEN in kind and not live.keys() & seen.holders[u]
        ]
        if mode == "stale":
            failed[rank] = "no older snapshot of it is left"
        elif missing and not (initial and live and report.of_trainer.has_initial):
            failed[rank] = f"no live rank has {named_layers(missing)}, nor a layer of the same kind"
            if (tried := report.of_trainer.rejected) is not None and tried.losses:
                failed[rank] += f", and the loss is too high with {tried.older}{tried.measured}"
        elif frozen and report.of_trainer.all_layers and not report.of_trainer.has_initial and not report.disk:
            # A survivor takes them over.
            failed[rank] = f"neither a live rank nor a checkpoint has the frozen weights of {named_layers(frozen)}"
        else:
            sources[rank] = Source("neighbours")
    if not failed:
        return Resume(step, sources=sources)
    where = stages(reports)
    reasons = "; ".join(f"stage {where[rank]} (rank {rank}): {reason}" for rank, reason in sorted(failed.items()))
    return Impossible(step, tuple(sorted(failed)), reasons)


def _stage_of(report: Join) -> tuple[frozenset[int], int]:
    return frozenset(report.of_trainer.layers), report.rank % (report.of_trainer.tensor_parallel or 1)


def _older(report: Join, step: int, held: Mapping[int, frozenset[int]]) -> int:
    """The newest step before `step` for which every shard of this rank's state is snapshotted somewhere."""
    common = frozenset.intersection(*(held.get(peer, frozenset()) for peer in report.peers))
    return max((older for older in common if older < step), default=NO_STEP)
