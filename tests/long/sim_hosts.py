"""Run many more simulated multi-host histories than tests/sim does, and report the seeds that violate an invariant.

    PYTHONPATH=tests python -m long.sim_hosts --first 0 --count 5000 --scenario anything

One core checks about 17 seeds per second. The exit code is 1 if any seed fails. To reproduce a seed, run the test of
its scenario with SIM_SEED=N.
"""

import argparse
import json
import sys
import time
from collections import Counter

from support.simhosts.play import simulate
from support.simhosts.random_scenarios import (
    anything,
    checkpointed,
    dwindling,
    growing_and_dwindling,
    halved,
    promised,
    rough_start,
    troubled,
    unreplaced,
)

SCENARIOS = {
    one.__name__: one
    for one in (
        anything,
        promised,
        dwindling,
        growing_and_dwindling,
        troubled,
        rough_start,
        halved,
        unreplaced,
        checkpointed,
    )
}


def verdict(seed: int, scenario: str) -> tuple[str, str]:
    """Return how a history ended, and a description of the failure, which is empty if it passed."""
    try:
        world = simulate(seed, SCENARIOS[scenario])
    except (AssertionError, KeyError) as error:
        return "broken", f"{type(error).__name__}: {error}".splitlines()[0]
    end = "done" if world.done else "stopped" if world.stopped is not None else "no quorum is left"
    wrong = f"{world}: {world.stopped or 'no end'}" if scenario == "promised" and end != "done" else ""
    return end, wrong


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else "")
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--count", type=int, default=1000)
    parser.add_argument("--scenario", choices=SCENARIOS, default="anything")
    parser.add_argument("--seconds", type=float, default=540.0, help="stop after this many seconds")
    arguments = parser.parse_args()
    ends: Counter[str] = Counter()
    found: list[int] = []
    began = time.monotonic()
    for seed in range(arguments.first, arguments.first + arguments.count):
        if time.monotonic() - began > arguments.seconds:
            break
        end, wrong = verdict(seed, arguments.scenario)
        ends[end] += 1
        if wrong:
            found.append(seed)
            print(f"seed {seed}: {wrong}", flush=True)
    figures = {"scenario": arguments.scenario, "first": arguments.first, "seeds": ends.total(), "ends": ends}
    print(json.dumps({**figures, "found": found, "seconds": round(time.monotonic() - began, 1)}))
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
