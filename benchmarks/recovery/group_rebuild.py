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
import statistics
import threading
import time
from pathlib import Path
from typing import Any

from holdfast.benchmarks.testing.ranks import Rank, run_ranks
from holdfast.benchmarks.testing.report import BenchmarkReport, add_output_options


def rank_main(rank: Rank, rounds: int) -> Any:
    import torch
    import torch.distributed as dist

    from holdfast.proto.errors import Fenced, PeerLost

    torch.set_num_threads(1)
    me, size = rank.rank, rank.world_size
    ours: list[float] = []
    theirs: list[float] = []
    connects: list[int] = []
    group = rank.group(1)

    def barrier(key: str) -> None:
        rank.store.add(key, 1)
        while rank.store.add(key, 0) < size:
            time.sleep(0.0005)

    def first_use(allgather: Any, send: Any, receive: Any, wait: Any) -> None:
        allgather(torch.tensor([float(me)]))
        work = send(torch.ones(4), (me + 1) % size)
        receive(torch.empty(4), (me - 1) % size)
        wait(work)

    for number in range(rounds):
        generation = number + 2
        blocked = threading.Event()

        started: list[float] = []

        def order(
            current: Any = group,
            blocked: threading.Event = blocked,
            generation: int = generation,
            started: list[float] = started,
        ) -> None:
            blocked.wait()
            barrier(f"ours-{generation}")
            started.append(time.perf_counter())
            current.abort(Fenced(generation, "benchmark"))

        ordering = threading.Thread(target=order, daemon=True)
        ordering.start()
        try:
            pending = group.irecv(torch.empty(1 << 16), (me + 1) % size, 9)
            blocked.set()
            group.wait(pending)
        except (Fenced, PeerLost):  # the order arrived here, or at a peer slightly earlier
            ordering.join()
            group.close()
        current = group = rank.group(generation, new=number % size)
        before = rank.endpoint.connects

        def send(t: Any, peer: int, current: Any = current) -> Any:
            return current.isend(t, peer, 3)

        def receive(t: Any, peer: int, current: Any = current) -> None:
            current.wait(current.irecv(t, peer, 3))

        first_use(current.allgather, send, receive, current.wait)
        ours.append(time.perf_counter() - started[0])
        connects.append(rank.endpoint.connects - before)

        barrier(f"theirs-{generation}")
        begin = time.perf_counter()
        if dist.is_initialized():
            dist.destroy_process_group()
        store = dist.PrefixStore(f"torch-{generation}", rank.store)
        dist.init_process_group("gloo", store=store, rank=me, world_size=size)
        outputs = [torch.empty(1) for _ in range(size)]
        first_use(
            lambda t, outputs=outputs: dist.all_gather(outputs, t),
            lambda t, d: dist.isend(t, d),
            lambda t, s: dist.recv(t, s),
            lambda work: work.wait(),
        )
        theirs.append(time.perf_counter() - begin)
    return {"ours": ours, "theirs": theirs, "connects": connects}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ranks", type=int, nargs="+", default=[8, 16, 32, 64])
    parser.add_argument("--rounds", type=int, default=60)
    add_output_options(parser)
    arguments = parser.parse_args()
    report, rows = BenchmarkReport.from_options(arguments, "Group rebuild after one rank is replaced"), []
    for size in arguments.ranks:
        results = run_ranks(f"{Path(__file__).resolve()}:rank_main", size, {"rounds": arguments.rounds})
        slowest = {
            side: sorted(max(r[side][i] for r in results) * 1e3 for i in range(5, arguments.rounds))
            for side in ("ours", "theirs")
        }
        line: dict[str, Any] = {"benchmark": "rebuild", "ranks": size, "rounds": arguments.rounds - 5}
        for side, values in slowest.items():
            line[f"{side}_ms"] = {
                "median": round(statistics.median(values), 2),
                "p10": round(values[len(values) // 10], 2),
                "p90": round(values[-1 - len(values) // 10], 2),
                "max": round(values[-1], 2),
            }
        line["ratio"] = round(statistics.median(slowest["ours"]) / statistics.median(slowest["theirs"]), 3)
        line["goal_ms"] = {4: 15, 8: 40}.get(size)
        line["connects"] = sum(result["connects"][-1] for result in results)
        report.line(line)
        rows.append([size, line["ours_ms"]["median"], line["theirs_ms"]["median"], line["ratio"], line["connects"]])
    report.table(["ranks", "Holdfast, ms", "torch, ms", "ratio", "connections made"], rows)
    report.close()


if __name__ == "__main__":
    main()
