"""The engine's results are bit-identical to torch.distributed.pipelining and to a single process."""

from pathlib import Path
from typing import Any

import pytest

from holdfast.benchmarks.testing.ranks import Rank, run_ranks

from support import warm

HERE = str(Path(__file__).resolve())
DIM, CONTEXT, MICROBATCH = 16, 8, 2


def make_layers() -> list[Any]:
    import torch
    from torch import nn

    class Mix(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.linear = nn.Linear(DIM, DIM)
            self.norm = nn.LayerNorm(DIM)

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            return x + torch.tanh(self.linear(self.norm(x)))

    return [lambda: nn.Embedding(32, DIM), *[Mix] * 5, lambda: nn.Linear(DIM, 32)]


def batch(microbatches: int) -> Any:
    import torch

    generator = torch.Generator().manual_seed(3)
    x = torch.randint(0, 32, (microbatches, MICROBATCH, CONTEXT), generator=generator)
    return x, torch.randint(0, 32, (microbatches, MICROBATCH, CONTEXT), generator=generator)


def loss(logits: Any, target: Any) -> Any:
    import torch

    return torch.nn.functional.cross_entropy(logits.flatten(0, 1), target.flatten())


def digest(parameters: Any) -> list[str]:
    import hashlib

    return [hashlib.sha256(p.grad.numpy().tobytes()).hexdigest()[:16] for p in parameters]


def ours(rank: Rank, plan_arguments: dict[str, Any], exact: bool, checkpoint: bool = False) -> dict[str, str]:
    """Map each local parameter's name to the digest of its gradient after the gradient exchange."""
    import mmap

    import torch

    from holdfast.proto.lease import PAGE_BYTES, LeasePage
    from holdfast.proto.planning.planner import grid_plan
    from holdfast.runtime.base.rank.fault_injection import Injector
    from holdfast.runtime.base.rank.heartbeat import Lease
    from holdfast.runtime.trainer.comm.shares import SocketShares
    from holdfast.runtime.trainer.layers.state import build_layer
    from holdfast.runtime.trainer.parallel.grad_reducer import GradientReducer
    from holdfast.runtime.trainer.pipeline.executor import Executor, Numerics

    torch.set_num_threads(1)
    layers = make_layers()
    plan = grid_plan(layers=len(layers), **plan_arguments)
    device = torch.device("cpu")
    modules = {u: build_layer(layers[u], u, 0, device) for u in plan.hosted(rank.rank)}
    x, y = batch(plan.microbatches)

    class Fixed:
        def begin(self, step: int) -> None: ...
        def microbatch(self, step: int, m: int) -> Any:
            return x[m], y[m]

        def state(self) -> None: ...
        def load_state(self, state: Any) -> None: ...

    group = rank.group()
    page = LeasePage(memoryview(mmap.mmap(-1, PAGE_BYTES)))
    executor = Executor(
        plan=plan, rank=rank.rank, modules=modules, loss=loss,
        numerics=Numerics(0, checkpoint_activations=checkpoint), device=device, lease=Lease(page),
        injector=Injector(0, (), page), proven=set(),
    )  # fmt: skip
    executor.attach(group)
    parameters = {u: list(m.parameters()) for u, m in modules.items()}
    reducer = GradientReducer(plan, rank.rank, parameters, exact=exact)
    found: dict[str, str] = {}
    for number in (1, 2):  # twice, to show that a step leaves no state that changes the next
        reducer.begin(SocketShares(group, eager_bytes=0))
        executor.run(number, Fixed(), reducer)
        totals = reducer.finish()
        again = {}
        for layer, values in totals.items():
            for p, gradient in zip(parameters[layer], values, strict=True):
                p.grad = gradient
            again |= {f"{layer}.{i}": d for i, d in enumerate(digest(parameters[layer]))}
        for p in (p for ps in parameters.values() for p in ps):
            p.grad = None
        assert not found or found == again
        found = again
    return found


def theirs(rank: Rank, microbatches: int, gpipe: bool) -> dict[str, str]:
    """Run the same stage under torch's own schedule."""
    import torch
    from torch.distributed.pipelining import PipelineStage, Schedule1F1B, ScheduleGPipe

    from holdfast.proto.planning.planner import grid_plan
    from holdfast.runtime.trainer.layers.state import build_layer

    torch.set_num_threads(1)
    layers = make_layers()
    plan = grid_plan(layers=len(layers), stages=rank.world_size, replicas=1, microbatches=microbatches)
    modules = {u: build_layer(layers[u], u, 0, torch.device("cpu")) for u in plan.hosted(rank.rank)}
    stage = torch.nn.Sequential(*modules.values())
    pipe = PipelineStage(stage, rank.rank, rank.world_size, torch.device("cpu"), group=rank.torch_group())
    made = ScheduleGPipe if gpipe else Schedule1F1B
    schedule = made(pipe, microbatches, loss_fn=lambda *pair: loss(*pair) / microbatches, scale_grads=False)
    x, y = (t.flatten(0, 1) for t in batch(microbatches))
    last = rank.rank == rank.world_size - 1
    schedule.step(*([x] if rank.rank == 0 else []), **({"target": y} if last else {}))
    return {f"{u}.{i}": d for u, m in modules.items() for i, d in enumerate(digest(m.parameters()))}


def merged(results: list[dict[str, str]]) -> dict[str, str]:
    """Merge the parameters of all ranks. Replicas must agree."""
    whole: dict[str, str] = {}
    for result in results:
        for name, value in result.items():
            assert whole.setdefault(name, value) == value, f"replicas differ in {name}"
    return whole


def run_ours(world_size: int, *, exact: bool = True, checkpoint: bool = False, **plan: Any) -> dict[str, str]:
    arguments = {"plan_arguments": plan, "exact": exact, "checkpoint": checkpoint}
    return merged(run_ranks(f"{HERE}:ours", world_size, arguments, popen=warm.Popen))


@pytest.mark.parametrize("gpipe", [False, pytest.param(True, marks=pytest.mark.long)])
def test_gradients_equal_torch_pipelining_bit_for_bit_with_plain_sums(gpipe: bool) -> None:
    mine = run_ours(4, exact=False, stages=4, replicas=1, microbatches=6, schedule="gpipe" if gpipe else "1f1b")
    assert mine == merged(run_ranks(f"{HERE}:theirs", 4, {"microbatches": 6, "gpipe": gpipe}, popen=warm.Popen))


def test_every_layout_gives_the_bits_of_one_process() -> None:
    reference = run_ours(1, stages=1, replicas=1, microbatches=6)
    layouts: list[dict[str, Any]] = [
        {"world_size": 3, "stages": 3, "replicas": 1, "split": [1, 4, 2]},
        {"world_size": 2, "stages": 2, "replicas": 1, "interleave": 3},
        {"world_size": 2, "stages": 2, "replicas": 1, "schedule": "gpipe"},
        {"world_size": 4, "stages": 2, "replicas": 2},
        {"world_size": 4, "stages": 1, "replicas": 4},
        {"world_size": 2, "stages": 2, "replicas": 1, "checkpoint": True},
    ]
    for layout in layouts:
        assert run_ours(microbatches=6, **layout) == reference, f"{layout} differs"


@pytest.mark.long
def test_plain_sums_do_depend_on_the_layout() -> None:
    """Without the reduction tree the same layouts differ, which shows that the test above can fail."""
    one = run_ours(1, exact=False, stages=1, replicas=1, microbatches=6)
    assert run_ours(4, exact=False, stages=1, replicas=4, microbatches=6) != one
