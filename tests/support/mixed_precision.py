"""A small 16-bit job for the tests of master weights, and the hand-written loop that it must equal."""

import copy
from typing import Any

import torch
from torch import nn
from torch.utils.data import default_collate

from holdfast.benchmarks.testing.final_state import put_together

from support.scripts.lossy import DIM, WORDS, Block, Pairs
from support.threaded_job import ThreadedJob


def layers(dtype: torch.dtype = torch.bfloat16) -> list[nn.Module]:
    """Return six layers: one block twice, a frozen one, and a head that is large enough for sharded gradients."""
    torch.manual_seed(0)
    tied, wide = Block(), nn.Sequential(nn.Linear(DIM, 8192), nn.Tanh(), nn.Linear(8192, DIM))
    made = [nn.Embedding(WORDS, DIM), tied, Block().requires_grad_(False), Block(), tied, wide]
    return [layer.to(dtype) for layer in made]


def loss(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    return (output.float() - target).square().mean()


def adamw(parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
    decayed, others = ([p for p in parameters if (p.dim() > 1) is matrix] for matrix in (True, False))
    return torch.optim.AdamW([{"params": decayed}, {"params": others, "weight_decay": 0.0, "lr": 0.003}], lr=0.001)


def arguments(**more: Any) -> dict[str, Any]:
    """Return Trainer arguments with ties, a frozen layer, groups, a scheduler and clipping."""
    return {
        "layers": layers(),
        "loss": loss,
        "optimizer": adamw,
        "scheduler": lambda optimizer: torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 20),
        "data": Pairs(words=True),
        "microbatch_size": 2,
        "microbatches": 4,
        "clip_norm": 0.5,
        "master_weights": True,
        **more,
    }


def trained(ranks: int, until: int, **options: Any) -> ThreadedJob:
    """Return a crew after `until` steps."""
    threaded = ThreadedJob(ranks, "exact", **options)
    threaded.train(until)
    return threaded


def state_of(threaded: ThreadedJob) -> dict[str, torch.Tensor]:
    """Return all tensors on the CPU as "NAME" and "NAME@STATE", with the shards of ZeRO-1 put together."""
    return put_together(
        (
            entry.name
            + f"@{entry.state}" * (entry.state != "weight")
            + f"[{entry.start}:{entry.start + entry.tensor.numel()}]" * bool(entry.whole),
            entry.tensor.cpu(),
        )
        for engine in threaded.engines
        for entry in engine.state.entries(gathered=True)
    )


def assert_same(found: dict[str, torch.Tensor], expected: dict[str, torch.Tensor]) -> None:
    """Assert the same names, dtypes and values, and that each weight is the rounding of its master."""
    assert found.keys() == expected.keys()
    different = [n for n, t in found.items() if t.dtype != expected[n].dtype or not t.equal(expected[n])]
    assert not different, different
    masters = {name.removesuffix("@fp32"): tensor for name, tensor in found.items() if name.endswith("@fp32")}
    assert masters
    assert [name for name, master in masters.items() if not master.to(found[name].dtype).equal(found[name])] == []


def by_hand(options: dict[str, Any], steps: int, norms: list[float]) -> dict[str, torch.Tensor]:
    """Train untied layers on one microbatch per step, clipping by `norms` once they are checked. Returns the state."""
    model = nn.Sequential(*copy.deepcopy(options["layers"]))
    weights = {name: weight for name, weight in model.named_parameters() if weight.requires_grad}
    masters = {name: nn.Parameter(weight.detach().float()) for name, weight in weights.items()}
    optimizer = options["optimizer"](list(masters.values()))
    scheduler, loss_scale = options["scheduler"](optimizer), options.get("loss_scale") or 1.0
    for step in range(steps):
        inputs, targets = default_collate([options["data"][2 * step + sample] for sample in range(2)])
        gradients = torch.autograd.grad(loss(model(inputs), targets) * loss_scale, list(weights.values()))
        norm = float(torch.cat([gradient.double().flatten() for gradient in gradients]).norm()) / loss_scale
        assert abs(norms[step] / norm - 1) < 1e-5, "the norm has the precision of float32"
        assert norm > options["clip_norm"]
        for master, gradient in zip(masters.values(), gradients, strict=True):
            master.grad = gradient.float() * (options["clip_norm"] / (norms[step] + 1e-6) / loss_scale)
        optimizer.step()
        scheduler.step()
        for name, weight in weights.items():
            weight.data.copy_(masters[name])
    state = dict(model.state_dict())
    for name, master in masters.items():
        state |= {f"{name}@{key}": value for key, value in {**optimizer.state[master], "fp32": master.data}.items()}
    return state
