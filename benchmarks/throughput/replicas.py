"""Measure the time and traffic of a data-parallel step with three ways of exchanging gradients.

    shares      each replica sums its share of the elements in tree order and sends the result to the others
    everybody   each replica sends its partial sums to all others and sums everything itself; bit-identical to shares
    allreduce   torch's all-reduce on gloo, whose result depends on the layout

A step runs one linear layer forward and backward over this rank's part of 8 microbatches, then the exchange and SGD.
The variants take turns in the same processes, each after a barrier. Each JSON line gives the slowest rank's median
time, the quartiles of its ratios to `everybody`, and the bytes that a rank sends as a multiple of the gradient size
(not counted for torch).
"""

from __future__ import annotations

import argparse
import statistics
import time
from contextlib import nullcontext
from pathlib import Path
from typing import Any

from holdfast.runtime.testing.ranks import Rank, run_ranks
from holdfast.runtime.testing.report import BenchmarkReport, add_output_options

HERE = Path(__file__).resolve()


MICROBATCHES, SAMPLES = 8, 16
WAYS = ("shares", "everybody", "allreduce")


class Counting:
    """Wraps a `Group` and counts the bytes sent through it."""

    def __init__(self, group: Any) -> None:
        self.group, self.sent = group, 0
        self.irecv, self.wait = group.irecv, group.wait

    def isend(self, tensor: Any, dst: int, tag: int) -> Any:
        self.sent += tensor.nbytes
        return self.group.isend(tensor, dst, tag)


def everybody(group: Any, plan: Any, rank: int, nodes: dict[Any, Any]) -> Any:
    """Send this rank's partial sums (tree nodes) to all ranks, and return the total of all nodes."""
    import torch

    from holdfast.runtime.parallel.tree_sum import maximal_nodes, tree_total

    theirs = {r: maximal_nodes(plan.microbatches_at(r, 0)) for r in range(plan.world_size) if r != rank}
    own = torch.cat(list(nodes.values()))
    size = own.numel() // len(nodes)
    incoming = {r: torch.empty(len(held) * size) for r, held in theirs.items()}
    works = [group.irecv(buffer, r, 7) for r, buffer in incoming.items()]
    works += [group.isend(own, r, 7) for r in theirs]
    for work in works:
        group.wait(work)
    found = dict(nodes)
    for r, held in theirs.items():
        found |= dict(zip(held, incoming[r].split(size), strict=True))
    return tree_total(found, MICROBATCHES, lambda left, right: left.add_(right))


def measure(rank: Rank, width: int, rounds: int) -> dict[str, Any]:
    """Return this rank's round times and bytes sent for each variant."""
    import torch
    from torch import nn

    from holdfast.proto.planning.planner import grid_plan
    from holdfast.runtime.comm.shares import SocketShares
    from holdfast.runtime.parallel.grad_buckets import Bucket
    from holdfast.runtime.parallel.grad_reducer import GradientReducer

    torch.set_num_threads(1)
    torch.manual_seed(0)
    layer = nn.Linear(width, width)
    parameters = list(layer.parameters())
    plan = grid_plan(layers=1, stages=1, replicas=rank.world_size, microbatches=MICROBATCHES)
    reducer, bucket = GradientReducer(plan, rank.rank, {0: parameters}), Bucket(parameters)
    world, group = rank.torch_group(), Counting(rank.group())
    times: dict[str, list[float]] = {way: [] for way in WAYS}
    sent = dict.fromkeys(WAYS, 0)
    for number in range(rounds + 2):
        weights = []
        for way in WAYS[number % 3 :] + WAYS[: number % 3]:
            torch.distributed.barrier(world)
            started, before = time.perf_counter(), group.sent
            reducer.begin(SocketShares(group))  # type: ignore[arg-type]
            bucket.clear()
            for microbatch in plan.microbatches_at(rank.rank, 0):
                with reducer.collecting(microbatch, [0]) if way == "shares" else nullcontext():
                    layer(torch.full((SAMPLES, width), 0.1 + microbatch)).square().mean().backward()
                if way != "shares":
                    bucket.add(microbatch, [p.grad for p in parameters])
                    layer.zero_grad()
            if way == "shares":
                gradients = reducer.finish()[0]
            else:
                nodes = {node: torch.cat([g.view(-1) for g in held.views]) for node, held in bucket.nodes.items()}
                if way == "everybody":
                    flat = everybody(group, plan, rank.rank, nodes)
                else:
                    flat = sum(nodes.values())
                    torch.distributed.all_reduce(flat)
                parts = flat.split([p.numel() for p in parameters])
                gradients = [part.view(p.shape) for part, p in zip(parts, parameters, strict=True)]
            with torch.no_grad():
                updated = [p.sub(g, alpha=1e-3) for p, g in zip(parameters, gradients, strict=True) if g is not None]
            del gradients
            times[way].append(time.perf_counter() - started)
            sent[way] = group.sent - before
            weights += [updated] if way != "allreduce" else []
        assert all(torch.equal(a, b) for a, b in zip(*weights, strict=True)), "the results differ"
    warm = {way: found[2:] for way, found in times.items()}
    return {"times": warm, "sent": sent, "bytes": sum(p.nbytes for p in parameters)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ranks", type=int, nargs="+", default=[2, 4, 8])
    parser.add_argument("--width", type=int, default=1448)
    parser.add_argument("--rounds", type=int, default=20)
    add_output_options(parser)
    arguments = parser.parse_args()
    report = BenchmarkReport.from_options(arguments, "Gradient exchange between replicas")
    for ranks in arguments.ranks:
        found = run_ranks(f"{HERE}:measure", ranks, {"width": arguments.width, "rounds": arguments.rounds})
        slowest = {way: [max(turn) for turn in zip(*(one["times"][way] for one in found), strict=True)] for way in WAYS}
        line: dict[str, Any] = {"ranks": ranks, "rounds": arguments.rounds}
        line["median_ms"] = {way: round(1e3 * statistics.median(times), 1) for way, times in slowest.items()}
        for way in ("shares", "allreduce"):
            ratios = [a / b for a, b in zip(slowest[way], slowest["everybody"], strict=True)]
            line[f"{way}/everybody"] = [round(q, 2) for q in statistics.quantiles(ratios)]
        line["sent"] = {way: round(found[0]["sent"][way] / found[0]["bytes"], 2) for way in WAYS[:2]}
        report.line(line)
    report.close()


if __name__ == "__main__":
    main()
