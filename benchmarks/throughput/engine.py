"""In these rows of step_cost, variants of a pipeline's step run in the same processes, with one thread per rank.

They take turns step by step in a seeded random order. Each line gives the ratio of the median wall times and of the
median CPU times of all ranks, with the 10th and 90th percentiles of the per-turn ratios.
"""

from __future__ import annotations

import argparse
import itertools
import mmap
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from types import SimpleNamespace

import torch
from torch import nn

from holdfast.benchmarks.baselines.pipelining import torch_1f1b
from holdfast.benchmarks.harness import emulated
from holdfast.benchmarks.harness.rows import Line, exec_row, option, row
from holdfast.benchmarks.harness.timing import Times, ratio, shuffled_turns
from holdfast.benchmarks.testing.ranks import Rank, run_ranks
from holdfast.benchmarks.testing.report import spread
from holdfast.examples import model as decoder
from holdfast.proto.lease import PAGE_BYTES, LeasePage
from holdfast.proto.planning.plan import Plan
from holdfast.proto.planning.planner import grid_plan
from holdfast.runtime.base.rank.fault_injection import Injector
from holdfast.runtime.base.rank.heartbeat import Lease
from holdfast.runtime.trainer.comm.shares import SocketShares
from holdfast.runtime.trainer.layers.state import ModelState
from holdfast.runtime.trainer.parallel.grad_reducer import GradientReducer
from holdfast.runtime.trainer.pipeline.executor import Executor, Numerics
from holdfast.runtime.trainer.pipeline.schedule import make_schedule
from holdfast.runtime.trainer.pipeline.shadow_layers import Shadows
from holdfast.runtime.trainer.pipeline.swapped_plan import swap_costs, swap_split, swapped_plan


class Stage:
    """One rank's end of the pipelines, which all train on the same microbatches. The inputs are also the targets."""

    def __init__(self, rank: Rank, layers: list[nn.Module], loss: Callable[..., torch.Tensor], data: torch.Tensor):
        rank.torch_group()
        self._rank = rank.rank
        self._group = rank.group()
        self._layers = layers
        self._loss = loss
        self._data = SimpleNamespace(begin=lambda step: None, microbatch=lambda step, index: (data[index], data[index]))

    def engine_step(self, plan: Plan, costs: list[float] | None = None, *, exact: bool = True) -> Callable[[], None]:
        """Return a function that computes the gradients of a step with Holdfast's engine."""
        modules = {layer: self._layers[layer] for layer in plan.hosted(self._rank)}
        state = ModelState(modules, torch.optim.SGD, None, {})
        shadows = Shadows(plan, self._rank, state)
        page = LeasePage(memoryview(mmap.mmap(-1, PAGE_BYTES)))
        executor = Executor(
            plan=plan, schedule=make_schedule(plan, layer_costs=costs).ranks[self._rank], rank=self._rank,
            modules=modules, loss=self._loss, numerics=Numerics(0), device=torch.device("cpu"), lease=Lease(page),
            injector=Injector(0, (), page), proven=set(),
        )  # fmt: skip
        executor.attach(self._group)
        reducer = GradientReducer(plan, self._rank, state.by_layer, exact=exact)
        numbers = itertools.count(1)

        def step() -> None:
            reducer.begin(SocketShares(self._group))
            executor.run(next(numbers), self._data, reducer)
            sums = reducer.finish()
            flat = [gradient for layer in sorted(sums) for gradient in sums[layer]]
            gradients = dict.fromkeys(state.parameters)
            gradients.update(zip(state.keys(sums), flat, strict=True))
            shadows.hand_on(self._group, gradients)

        return step


def compared(ranks: Sequence[dict[str, Times]], peer: str) -> Iterator[Line]:
    """Yield a line for each variant but `peer`, which is the baseline."""

    def cpu_s(name: str) -> list[float]:
        return [sum(turn) for turn in zip(*(rank[name]["cpu"] for rank in ranks), strict=True)]

    wall_s = {name: times["wall"] for name, times in ranks[0].items()}
    for name in sorted(wall_s.keys() - {peer}):
        ratios = {"wall": ratio(wall_s[name], wall_s[peer]), "cpu": ratio(cpu_s(name), cpu_s(peer))}
        yield {"ours": name, "peer": peer, **ratios, "ours_s": spread(wall_s[name]), "peer_s": spread(wall_s[peer])}


def engine_rank(rank: Rank, preset: str, steps: int, microbatches: int, microbatch_size: int) -> dict[str, Times]:
    torch.manual_seed(0)
    config = decoder.PRESETS[preset]
    layers = [make() for make in decoder.build_layers(config)]
    tokens = torch.randint(config.vocab, (microbatches, microbatch_size, config.context))
    plan = grid_plan(layers=len(layers), stages=rank.world_size, replicas=1, microbatches=microbatches)
    stage = Stage(rank, layers, decoder.loss, tokens)
    module = nn.Sequential(*(layers[layer] for layer in plan.hosted(rank.rank)))
    run_schedule = torch_1f1b(module, decoder.loss, microbatches)

    def torch_step() -> None:
        run_schedule(tokens.flatten(0, 1), tokens.flatten(0, 1))
        module.zero_grad()

    variants = {"engine": stage.engine_step(plan), "engine_plain_sum": stage.engine_step(plan, exact=False)}
    return shuffled_turns({**variants, "torch": torch_step}, steps, barrier=torch.distributed.barrier)


@row(
    option("--preset", default="small"),
    option("--steps", type=int, default=30),
    option("--stages", type=int, default=4),
    option("--microbatches", type=int, default=8),
    option("--microbatch-size", type=int, default=2),
)
def engine(arguments: argparse.Namespace) -> Iterator[Line]:
    """Compare the engine with torch.distributed.pipelining, which accumulates gradients in place. Goal: at most 1.0."""
    sizes = {name: getattr(arguments, name) for name in ("preset", "steps", "microbatches", "microbatch_size")}
    return compared(run_ranks(f"{__name__}:engine_rank", arguments.stages, sizes), "torch")


def swap_plans(stages: int, microbatches: int) -> dict[str, Plan]:
    """Return each variant's plan, with one block per stage."""
    blocks = range(1, stages + 1)
    grid = {"layers": stages + 2, "stages": stages, "replicas": 1, "microbatches": microbatches}
    swapped = swapped_plan(**grid, blocks=blocks)
    return {
        "chain": grid_plan(**grid, split=swap_split(stages + 2, blocks, stages)),
        "swapped": swapped,
        "swapped_shadows": swapped_plan(**grid, blocks=blocks, shadows=True),
        "halves": replace(swapped, paths=tuple(sorted(swapped.paths, key=lambda path: path != swapped.paths[0]))),
    }


def swap_rank(rank: Rank, forward_s: list[float], microbatches: int, steps: int) -> dict[str, Times]:
    layers = [emulated.Layer(emulated.Device(seconds), ballast_mb=0) for seconds in forward_s]
    stage = Stage(rank, layers, emulated.loss, torch.ones(microbatches, 128, emulated.WIDTH))
    costs = swap_costs(len(layers), range(1, rank.world_size + 1))
    variants = {
        name: stage.engine_step(plan, costs) for name, plan in swap_plans(rank.world_size, microbatches).items()
    }
    return shuffled_turns(variants, steps, barrier=torch.distributed.barrier)


@row(
    option("--stages", type=int, default=4),
    option("--microbatches", type=int, default=16),
    option("--steps", type=int, default=12),
    option("--hop-ms", type=float, default=20.0),
    option("--embedding", type=float, default=0.02, metavar="SHARE"),
    option("--head", type=float, default=0.05, metavar="SHARE"),
)
def swap(arguments: argparse.Namespace) -> Iterator[Line]:
    """Compare the step time of swapped stages (CheckFree+) with 1F1B on emulated devices.

    A device is a process whose layers sleep, so only scheduling and communication are measured. A block's forward pass
    takes --hop-ms and its backward pass twice that; --embedding and --head are fractions of a block.

    `chain` is plain 1F1B. `swapped` swaps stages in every other microbatch, and `swapped_shadows` also sends the shadow
    layers' gradients. `halves` swaps them in the second half of the microbatches, with the greedy planner. `foretold`
    is the ratio that the planner predicts. Goal: swapped_shadows / chain <= 1.05 with 4 stages and 16 microbatches.
    """
    shares = [arguments.embedding, *[1.0] * arguments.stages, arguments.head]
    forward_s = [share * arguments.hop_ms / 1e3 for share in shares]
    sizes = {"forward_s": forward_s, "microbatches": arguments.microbatches, "steps": arguments.steps}
    costs = swap_costs(len(shares), range(1, arguments.stages + 1))
    plans = swap_plans(arguments.stages, arguments.microbatches)
    makespans = {name: make_schedule(plan, layer_costs=costs).makespan for name, plan in plans.items()}
    for line in compared(run_ranks(f"{__name__}:swap_rank", arguments.stages, sizes), "chain"):
        yield {**line, "foretold": round(makespans[line["ours"]] / makespans["chain"], 4)}


if __name__ == "__main__":
    exec_row("engine")
