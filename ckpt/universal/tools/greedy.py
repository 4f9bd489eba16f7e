"""The search for a greedy soup: try the checkpoints from best to worst, and keep each that does no harm. No I/O.

Invariants: the trials depend on the scores and contents of the checkpoints, not on their order. A score that is not
finite never wins.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Literal

Members = tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Trial:
    """The score of the uniform average of some checkpoints. The outcome concerns the last of them."""

    members: Members
    score: float
    outcome: Literal["ranked", "kept", "rejected"]


def search(
    digests: Sequence[str],
    evaluate: Callable[[Members], float],
    *,
    maximize: bool = False,
    ranking: Sequence[float] | None = None,
) -> Iterator[Trial]:
    """Yield each trial. The last one that is "kept" is the soup.

    Args:
        digests: Identifies the content of each checkpoint, which breaks ties.
        evaluate: Returns the score of an average. It is called once for each.
        maximize: Whether higher scores are better.
        ranking: Values that order the checkpoints in place of their own scores. They are never compared with scores.
    """
    sign = -1 if maximize else 1
    alone: dict[Members, float] = {}
    if ranking is None:
        for index in range(len(digests)):
            alone[(index,)] = evaluate((index,))
            yield Trial((index,), alone[(index,)], "ranked")
        ranking = list(alone.values())
    order = sorted((sign * value, digests[index], index) for index, value in enumerate(ranking) if math.isfinite(value))
    soup: Members = ()
    best = math.inf
    for _, _, index in order:
        members = (*soup, index)
        score = alone[members] if members in alone else evaluate(members)
        is_kept = math.isfinite(score) and sign * score <= best
        if is_kept:
            soup = members
            best = sign * score
        yield Trial(members, score, "kept" if is_kept else "rejected")
