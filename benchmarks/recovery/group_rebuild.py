"""Measure the time from the order to leave a generation to the first collective of the next one.

All ranks are blocked in a receive when the order arrives, as survivors of a failure are. Each aborts, builds a new
group through a store, and does one all-gather and one exchange with its neighbours. In each round one rank has a new
address and no connections, as a replacement does. A round's time is that of the slowest rank. The baseline, in the same
processes, is torch's destroy_process_group and init_process_group.

Prints one JSON line per world size. `connects` counts the connections that all ranks opened in one round. Goals: a
median of at most 15 ms at 4 ranks and 40 ms at 8.
"""

from __future__ import annotations

import argparse
import contextlib
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import torch
import torch.distributed as dist

from holdfast.benchmarks.harness.rows import Line, exec_row, option, row
from holdfast.benchmarks.harness.timing import ratio
from holdfast.benchmarks.testing.ranks import Rank, run_ranks
from holdfast.benchmarks.testing.report import spread
from holdfast.proto.errors import Fenced, PeerLost
from holdfast.runtime.trainer.comm.group import Group

WARM_ROUNDS = 5


def start_clock(rank: Rank, key: str) -> float:
    """Wait for all ranks, and return the time."""
    rank.store.add(key, 1)
    while rank.store.add(key, 0) < rank.world_size:
        time.sleep(0.0005)
    return time.perf_counter()


def rank_main(rank: Rank, rounds: int) -> dict[str, list[float]]:
    def abort(group: Group, generation: int) -> float:
        began_s = start_clock(rank, f"ours-{generation}")
        group.abort(Fenced(generation, "benchmark"))
        return began_s

    following = (rank.rank + 1) % rank.world_size
    preceding = (rank.rank - 1) % rank.world_size
    results: dict[str, list[float]] = {"ours": [], "theirs": [], "connects": []}
    group = rank.group(1)
    for generation in range(2, rounds + 2):
        pending = group.irecv(torch.empty(1 << 16), following, 9)
        # PeerLost means that the order arrived at a peer slightly earlier.
        with ThreadPoolExecutor(1) as thread, contextlib.suppress(Fenced, PeerLost):
            order = thread.submit(abort, group, generation)
            group.wait(pending)
        group.close()
        group = rank.group(generation, new=generation % rank.world_size)
        connects = rank.endpoint.connects
        group.allgather(torch.ones(1))
        sending = group.isend(torch.ones(4), following, 3)
        group.wait(group.irecv(torch.empty(4), preceding, 3))
        group.wait(sending)
        results["ours"].append(time.perf_counter() - order.result())
        results["connects"].append(rank.endpoint.connects - connects)

        began_s = start_clock(rank, f"theirs-{generation}")
        if dist.is_initialized():
            dist.destroy_process_group()
        store = dist.PrefixStore(f"torch-{generation}", rank.store)
        dist.init_process_group("gloo", store=store, rank=rank.rank, world_size=rank.world_size)
        dist.all_gather(list(torch.empty(rank.world_size, 1)), torch.ones(1))
        sending = dist.isend(torch.ones(4), following)
        dist.recv(torch.empty(4), preceding)
        sending.wait()
        results["theirs"].append(time.perf_counter() - began_s)
    return results


@row(option("--ranks", type=int, nargs="+", default=[8, 16, 32, 64]), option("--rounds", type=int, default=60))
def main(arguments: argparse.Namespace) -> Iterator[Line]:
    rounds = range(WARM_ROUNDS, arguments.rounds)
    for size in arguments.ranks:
        ranks = run_ranks(f"{__name__}:rank_main", size, {"rounds": arguments.rounds})
        ours = [1e3 * max(rank["ours"][number] for rank in ranks) for number in rounds]
        theirs = [1e3 * max(rank["theirs"][number] for rank in ranks) for number in rounds]
        times = {"ours_ms": spread(ours, 2), "theirs_ms": spread(theirs, 2), **ratio(ours, theirs)}
        yield {"ranks": size, "rounds": len(rounds), **times, "connects": sum(rank["connects"][-1] for rank in ranks)}


if __name__ == "__main__":
    exec_row("rebuild")
