"""Breaks down a run's wall time. No I/O.

    start-up │ steps ........ rolled back │ detect reform restore resume │ steps ........ │ shutdown
             └─ a generation's segment ───┘ the gap between two segments

Goodput is the share of "committed steps". A generation's first step counts as at most one mean step. Its remainder, and
the step that the failure interrupted, count as "resume". Rolled-back steps are counted at their segment's mean.
Invariant: no part is negative, and the parts add up to the wall time unless a clock was set back.
"""

from bisect import bisect_right
from collections.abc import Sequence
from typing import Final

from .model import SPANS, Outage, RunModel

USEFUL: Final = "committed steps"
PARTS: Final = (USEFUL, "start-up", *SPANS, "rolled back", "plan changes", "since the last step", "not recorded")


def time_spent(model: RunModel) -> dict[str, float]:
    """Seconds for each of PARTS."""
    spent, segments = dict.fromkeys(PARTS, 0.0), model.steps.segments
    kept_until, generations = model.steps.kept_until(), [outage.generation for outage in model.outages]
    warm = model.steps.count - len(segments)
    overall_s = sum(one.seconds - one.first_s for one in segments) / warm if warm else float("inf")
    for before, segment in zip([None, *segments], segments, strict=False):
        later_s = max(0.0, segment.seconds - segment.first_s)
        first_s = min(segment.first_s, later_s / (segment.count - 1) if segment.count > 1 else overall_s)
        steps = max(1, segment.last - segment.first + 1)
        kept = max(0, kept_until[segment.generation] - segment.first + 1) / steps
        spent[USEFUL] += (first_s + later_s) * kept
        spent["rolled back"] += (first_s + later_s) * (1 - kept)
        gap_s = segment.first_time - first_s - (before.last_time if before else model.start)
        if before is None:
            # Before a recovery moved rank 0 here, steps may have run on a host whose record is not available.
            elsewhere = segment.first > 1 and bisect_right(generations, segment.generation)
            spent["start-up"] += 0.0 if elsewhere else max(0.0, gap_s)
            continue
        gap_s -= max(0, segment.first - before.last - 1) * first_s
        since, until = (bisect_right(generations, one.generation) for one in (before, segment))
        _divide(spent, max(0.0, gap_s), model.outages[since:until])
    if segments:
        spent["since the last step"] = max(0.0, model.end - segments[-1].last_time)
    spent["not recorded"] = max(0.0, model.wall_s - sum(spent.values()))
    return spent


def _divide(spent: dict[str, float], gap_s: float, outages: Sequence[Outage]) -> None:
    if not outages:
        spent["start-up"] += gap_s  # start-up of the script's next trainer
    elif all(outage.planned for outage in outages):
        spent["plan changes"] += gap_s
    else:
        # Detection is assigned last, because it starts at the last sign of progress, possibly before the last commit.
        for span in ("reform", "restore", "detect"):
            part_s = min(gap_s, sum(outage.spans[SPANS.index(span)] for outage in outages))
            spent[span] += part_s
            gap_s -= part_s
        spent["resume"] += gap_s
