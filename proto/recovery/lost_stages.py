"""Decides whether the lost stages of a protected script's pipeline are rebuilt from their neighbours. No I/O.

    exact from memory ──▶ the other stages' newest snapshot, and neighbours for the lost ones ──▶ a checkpoint

All ranks have restarted, so the survivors' state is in their snapshots. Invariants:

* No stage is rebuilt if memory has any step of all ranks, or if a checkpoint is about as new as the survivors' step.
* All rebuilt ranks take their own weights from the same checkpoint, or none does.
* If one rank of a sharded stage is lost, all its ranks are rebuilt, so that their optimizer states have the same age.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from ..messages.rank import Join, Source
from .neighbours import LayerLayout, plan_rebuild
from .resume_step import (
    Impossible,
    Reachable,
    Resume,
    choose_sources,
    decide_resume,
    held_everywhere,
    ranks_without_source,
)


def decide_for_stages(reports: Sequence[Join], reachable: Reachable) -> Resume | Impossible:
    """Choose the resume step and each rank's source."""
    exact = decide_resume(reports, reachable)
    in_memory = [replace(report, disk=frozenset()) for report in reports]
    if isinstance(decide_resume(in_memory, reachable), Resume):
        return exact
    steps = {step for kept in held_everywhere(reports, reachable).values() for step in kept}
    lost_at = {step: ranks_without_source(in_memory, step, reachable) for step in steps}
    step = min(steps, key=lambda step: (len(lost_at[step]), -step), default=0)
    # A rank may have been lost before its first snapshot. It costs little to repeat that interval exactly.
    start = exact.step if isinstance(exact, Resume) else 0
    if step <= start + max(report.of_script.snapshot_every for report in reports) + 1:
        return exact
    saved = start if all(report.of_script.prefers_checkpoint for report in reports) else 0
    rebuilt = {
        rank: replace(one, checkpoint_step=saved) for rank, one in _rebuilt(reports, lost_at[step], step).items()
    }
    sources = choose_sources(in_memory, step, reachable) | rebuilt
    hosted = {report.rank: report.layers for report in reports}
    layout = layout_of_stages(hosted)
    intact = [rank for rank, source in sources.items() if source.kind != "neighbours"]
    if all(can_rebuild(layout, rank, intact) for rank in lost_at[step]):
        return Resume(step, sources=sources)
    return exact


def layout_of_stages(hosted: Mapping[int, Mapping[int, str]]) -> LayerLayout:
    """The layout of all layers, from the kinds of each rank's."""
    kinds = {layer: kind for rank in sorted(hosted, reverse=True) for layer, kind in hosted[rank].items()}
    return LayerLayout.of(kinds, {}, hosted)


def can_rebuild(layout: LayerLayout, rank: int, intact: Sequence[int]) -> bool:
    """Whether the `intact` ranks have each of the rank's layers, or one of its kind."""
    return not plan_rebuild(layout, rank, intact, {}).missing


def _rebuilt(reports: Sequence[Join], lost: Sequence[int], step: int) -> dict[int, Source]:
    """The sources of the lost ranks, and of those that share the state of a layer with one."""
    damaged = {layer for report in reports if report.rank in lost for layer in report.layers}
    sharing = [report for report in reports if report.of_script.sharded and not damaged.isdisjoint(report.layers)]
    sources = {report.rank: Source("neighbours", step=step) for report in sharing}
    return sources | dict.fromkeys(lost, Source("neighbours"))
