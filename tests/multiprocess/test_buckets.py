"""Under protect(), DDP reduces buckets during the backward pass, and a new process sums as an old one does."""

import contextlib
import copy
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel

from holdfast.benchmarks.testing.ranks import Rank, run_ranks
from holdfast.runtime.protect.state.ddp_buckets import fix_buckets

from support import warm

WIDTH, LAYERS, RANKS, STEPS = 32, 6, 3, 4
LAYER_BYTES = 4 * (WIDTH + 1) * WIDTH
LAYER_MB = LAYER_BYTES / 2**20


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.table = nn.Identity()
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if isinstance(self.table, nn.Embedding):
            x = x + self.table(torch.arange(len(x)))
        for layer in self.layers:
            x = layer(x.to(layer.weight.dtype)).tanh()
        return x.square().mean()


def nothing(_: Any) -> None:
    pass


def unused(net: Net) -> None:
    net.spare = nn.Linear(2, 2)


def sparse_and_frozen(net: Net) -> None:
    net.table = nn.Embedding(8, WIDTH, sparse=True)
    net.layers[2].bias.requires_grad_(False)


def halve(_: None, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
    return allreduce_hook(None, bucket).then(lambda future: future.value() / 2)


def hook(ddp: Any) -> None:
    ddp.register_comm_hook(None, halve)


@dataclass(frozen=True)
class Case:
    options: dict[str, Any] = field(default_factory=dict)
    model: Callable[[Net], Any] = nothing
    before: Callable[[Any], Any] = nothing
    after: Callable[[Any], Any] = nothing
    earlier_steps: int = 0
    microbatches: int = 1
    compiled: bool = False


VIEW, STATIC = {"gradient_as_bucket_view": True}, {"static_graph": True}
CASES = {
    "default": Case(),
    "list of sizes": Case({"bucket_cap_mb_list": [LAYER_MB, 3 * LAYER_MB]}),
    "bucket views": Case(VIEW),
    "hook before": Case(before=hook),
    "hook after": Case(after=hook),
    "built-in hook": Case(before=lambda ddp: ddp._register_builtin_comm_hook(dist.BuiltinCommHookType.FP16_COMPRESS)),
    "unused parameters": Case({"find_unused_parameters": True}, model=unused, microbatches=2),
    "static graph": Case(STATIC, model=unused),
    "no_sync": Case(VIEW, microbatches=3),
    "mixed dtypes": Case(model=lambda net: net.layers[1::2].double()),
    "sparse and frozen": Case(model=sparse_and_frozen),
    "frozen for a while": Case(before=lambda ddp: ddp.requires_grad_(False), after=lambda ddp: ddp.requires_grad_()),
    "one earlier step": Case(VIEW, earlier_steps=1),
    "three earlier steps": Case(VIEW, before=hook, earlier_steps=3),
    "static graph, earlier step, no_sync": Case(STATIC, earlier_steps=1, microbatches=2),
    "compiled": Case(compiled=True),
}


def wrapped(case: Case, *, fixed: bool = True) -> Any:
    torch.manual_seed(0)
    net = Net()
    case.model(net)
    ddp = DistributedDataParallel(net, **{"bucket_cap_mb": 2 * LAYER_MB, **case.options})
    case.before(ddp)
    for step in range(case.earlier_steps):
        gradients(ddp, step, 1)
    if fixed:
        fix_buckets(ddp)
    case.after(ddp)
    return torch.compile(ddp, backend="eager") if case.compiled else ddp


def gradients(ddp: Any, step: int, microbatches: int) -> torch.Tensor:
    ddp.zero_grad()
    generator = torch.Generator().manual_seed(100 * step + dist.get_rank())
    for index in range(microbatches):
        with ddp.no_sync() if index < microbatches - 1 else contextlib.nullcontext():
            ddp(torch.randn(4, WIDTH, generator=generator)).backward()
    return torch.cat([one.grad.to_dense().double().flatten() for one in ddp.parameters() if one.grad is not None])


def collectives_before_the_last_gradient(ddp: Any, case: Case) -> int:
    """How many collectives a step has started when its backward pass reaches the first layer."""
    count, counts = dist.group.WORLD._get_sequence_number_for_group, []
    handle = ddp.module.layers[0].weight.register_hook(lambda _: counts.append(count()))
    start = count()
    gradients(ddp, 0, case.microbatches)
    handle.remove()
    return counts[-1] - start


def observe(case: Case) -> dict[str, Any]:
    old, plain = wrapped(case), wrapped(case, fixed=False)
    for step in range(STEPS):
        unbroken, reference = (gradients(ddp, step, case.microbatches) for ddp in (old, plain))
    restarted = gradients(wrapped(case), STEPS - 1, case.microbatches)
    return {
        "identical": restarted.equal(unbroken),
        "error": ((unbroken - reference).norm() / reference.norm()).item(),
        "rounded": unbroken.equal(unbroken.half().double()),
        "early": collectives_before_the_last_gradient(old, case),
        "sizes": old._get_ddp_logging_data().get("rebuilt_bucket_sizes"),
    }


def unfinished_reduction() -> str:
    ddp = wrapped(Case(model=unused))
    gradients(ddp, 0, 1)
    try:
        gradients(ddp, 1, 1)
    except RuntimeError as error:
        return str(error)
    return ""


def late_buffer(*, fixed):
    case = Case(before=lambda ddp: ddp.module.register_buffer("local", torch.tensor(dist.get_rank())))
    ddp = wrapped(case, fixed=fixed)
    gradients(ddp, 0, 1)
    return ddp.module.local.item() == dist.get_rank()


def noting(sizes, bucket):
    sizes.append(bucket.buffer().nbytes)
    return allreduce_hook(None, bucket)


def rank_main(rank: Rank) -> dict[str, Any]:
    rank.torch_group()
    dist._DEFAULT_FIRST_BUCKET_BYTES = LAYER_BYTES  # torch.compile refuses buckets that are smaller than this.
    seen: dict[str, Any] = {name: observe(case) for name, case in CASES.items()}
    original = wrapped(Case())
    seen["copy"] = (gradients(copy.deepcopy(original), 0, 1) - gradients(original, 0, 1)).abs().max().item()
    seen["late buffer kept"] = {"plain": late_buffer(fixed=False), "fixed": late_buffer(fixed=True)}
    sizes: list[int] = []
    stateful = wrapped(Case(before=lambda ddp: ddp.register_comm_hook(sizes, noting)))
    for step in range(3):
        gradients(stateful, step, 1)
    return {**seen, "stateful": sizes, "unfinished": unfinished_reduction()}


@pytest.fixture(scope="module")
def ranks() -> list[dict[str, Any]]:
    return run_ranks(f"{Path(__file__).resolve()}:rank_main", RANKS, {}, popen=warm.Popen)


@pytest.mark.parametrize("name", CASES)
def test_buckets_overlap_the_backward_pass_and_sum_the_same_in_a_new_process(ranks: list[Any], name: str) -> None:
    for seen in (rank[name] for rank in ranks):
        assert seen["early"] >= 2
        assert seen["identical"]
        assert seen["rounded"] == (name == "built-in hook")
        assert seen["error"] < (2e-3 if seen["rounded"] else 1e-6)


def test_buckets_have_the_sizes_that_the_user_configured(ranks: list[Any]) -> None:
    for name, layers in {"default": [2, 2, 2], "list of sizes": [1, 3, 2]}.items():
        assert ranks[0][name]["sizes"] == ", ".join(str(count * LAYER_BYTES) for count in layers)


def test_a_hook_with_state_sees_the_same_single_bucket_in_every_step(ranks: list[Any]) -> None:
    assert ranks[0]["stateful"] == [6 * LAYER_BYTES] * 3


def test_a_copy_of_the_wrapper_reduces_its_own_gradients(ranks: list[Any]) -> None:
    assert max(rank["copy"] for rank in ranks) < 1e-6


def test_torch_still_reports_a_parameter_that_got_no_gradient(ranks: list[Any]) -> None:
    assert all("Expected to have finished reduction" in rank["unfinished"] for rank in ranks)


def test_a_buffer_registered_after_wrapping_keeps_its_value_as_in_plain_ddp(ranks):
    assert [rank["late buffer kept"] for rank in ranks] == [{"plain": True, "fixed": True}] * RANKS
