"""Compare the time and optimizer state size of a ZeRO-1 optimizer step with an unsharded one (`whole`).

Every rank holds all layers. The variants take turns in the same processes, each after a barrier. A round is
one AdamW step on fixed gradients; with ZeRO-1 it includes gathering the weights. The forward pass, backward pass and
gradient exchange are the same for both, and are not measured.
"""

from __future__ import annotations

import argparse
import statistics
import time
from pathlib import Path
from typing import Any

from holdfast.runtime.testing.ranks import Rank, run_ranks
from holdfast.runtime.testing.report import BenchmarkReport, add_output_options

HERE = Path(__file__).resolve()


def measure(rank: Rank, width: int, units: int, rounds: int) -> dict[str, Any]:
    """Return this rank's round times and bytes of optimizer state for each variant."""
    import torch
    from torch import nn

    from holdfast.proto.planning.planner import grid_plan
    from holdfast.runtime.layers.state import ModelState, build_layer

    torch.set_num_threads(1)
    plan = grid_plan(layers=units, stages=1, replicas=rank.world_size, microbatches=rank.world_size)
    states: dict[str, ModelState] = {}
    for kind in ("whole", "zero1"):
        modules = {u: build_layer(lambda: nn.Linear(width, width), u, 0, torch.device("cpu")) for u in range(units)}
        states[kind] = ModelState(modules, lambda p: torch.optim.AdamW(p, lr=1e-3), None, {})
    states["zero1"].shard(plan, rank.rank, proven=False)
    group = rank.group()
    generator = torch.Generator().manual_seed(1)
    gradients = {k: torch.randn(p.shape, generator=generator) for k, p in states["whole"].parameters.items()}
    times: dict[str, list[float]] = {"whole": [], "zero1": [], "gather": []}
    for _ in range(rounds):
        for kind, state in states.items():
            group.allgather(torch.zeros(1))
            started = time.perf_counter()
            state.apply_gradients(dict(gradients))
            if state.shards is not None:
                updated = time.perf_counter()
                state.shards.gather(group)
                times["gather"].append(time.perf_counter() - updated)
            times[kind].append(time.perf_counter() - started)
    one, other = (list(state.parameters.values()) for state in states.values())
    assert all(torch.equal(a, b) for a, b in zip(one, other, strict=True)), "the results differ"
    kept = {
        kind: sum(e.tensor.nbytes for e in state.entries() if e.state.startswith("exp_avg"))
        for kind, state in states.items()
    }
    return {"times": times, "bytes": kept, "weights": sum(p.nbytes for p in one)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name, default in (("ranks", 2), ("width", 1024), ("units", 8), ("rounds", 12)):
        parser.add_argument(f"--{name}", type=int, default=default)
    add_output_options(parser)
    arguments = parser.parse_args()
    report = BenchmarkReport.from_options(arguments, "ZeRO-1 optimizer step")
    settings = {name: getattr(arguments, name) for name in ("width", "units", "rounds")}
    found = run_ranks(f"{HERE}:measure", arguments.ranks, settings)
    medians = {
        kind: round(statistics.median(t * 1e3 for one in found for t in one["times"][kind][2:]), 2)
        for kind in ("whole", "zero1", "gather")
    }
    mib = {kind: [round(one["bytes"][kind] / 2**20, 1) for one in found] for kind in ("whole", "zero1")}
    weights = round(found[0]["weights"] / 2**20, 1)
    figures = {"median_ms": medians, "moments_mib": mib, "weights_mib": weights}
    report.line({"ranks": arguments.ranks, **settings, **figures})
    report.close()


if __name__ == "__main__":
    main()
