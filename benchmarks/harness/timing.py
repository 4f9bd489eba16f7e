"""Running the sides of a comparison in turns, and comparing their times."""

import random
import statistics
import time
from collections.abc import Callable, Collection, Mapping, Sequence

Times = dict[str, list[float]]
"""The "wall" and "cpu" seconds of each turn."""
WARM_TURNS = 3


def shuffled_turns[Name](
    variants: Mapping[Name, Callable[[], object]],
    turns: int,
    seed: int = 0,
    barrier: Callable[[], object] = lambda: None,
) -> dict[Name, Times]:
    """Call all variants in each turn, in a seeded order. With a barrier, the wall time is that of the slowest rank."""
    times: dict[Name, Times] = {name: {"wall": [], "cpu": []} for name in variants}
    chance = random.Random(seed)
    for turn in range(WARM_TURNS + turns):
        for name in chance.sample(list(variants), len(variants)):
            barrier()
            began_s = time.perf_counter()
            used_s = cpu_time_s(variants[name])
            barrier()
            if turn >= WARM_TURNS:
                times[name]["wall"].append(time.perf_counter() - began_s)
                times[name]["cpu"].append(used_s)
    return times


def alternating_turns[Name, Result](
    sides: Collection[Name], turns: int, run: Callable[[Name], Result]
) -> dict[Name, list[Result]]:
    """Call `run` for each side in each turn, with the order reversed in every second one."""
    results: dict[Name, list[Result]] = {side: [] for side in sides}
    for turn in range(turns):
        for side in reversed(results) if turn % 2 else results:
            results[side].append(run(side))
    return results


def cpu_time_s(work: Callable[[], object]) -> float:
    began_s = time.process_time()
    work()
    return time.process_time() - began_s


def ratio(times: Sequence[float], baseline: Sequence[float]) -> dict[str, float]:
    """Return the ratio of the medians, and the 10th and 90th percentiles of the per-turn ratios."""
    pairs = sorted(own / other for own, other in zip(times, baseline, strict=True))
    return {
        "ratio": round(statistics.median(times) / statistics.median(baseline), 4),
        "p10": round(pairs[len(pairs) // 10], 4),
        "p90": round(pairs[-1 - len(pairs) // 10], 4),
    }
