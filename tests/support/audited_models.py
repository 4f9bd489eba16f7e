"""Tiny models that use the operators which an audit repeats, and those that it must leave alone."""

from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.utils.checkpoint import CheckpointPolicy, checkpoint, create_selective_checkpoint_contexts

from holdfast.runtime.base.guard.audit import ProductAudit

WIDTH = 16


def encoder(dropout: float = 0.0) -> nn.Module:
    return nn.TransformerEncoderLayer(WIDTH, 2, 2 * WIDTH, dropout, batch_first=True)


def convolutions() -> nn.Module:
    return nn.Sequential(
        nn.Conv1d(8, 8, 3, padding=1), nn.BatchNorm1d(8), nn.ReLU(), nn.ConvTranspose1d(8, 8, 1, groups=2, bias=False)
    )


class Checkpointed(nn.Module):
    """One layer is recomputed completely. The other keeps its products, through dispatch modes of its own."""

    def __init__(self) -> None:
        super().__init__()
        self.first = encoder(0.1)
        self.second = encoder()

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        def policy(_: object, operator: object, *args: object, **kwargs: object) -> CheckpointPolicy:
            is_kept = operator is torch.ops.aten.addmm.default
            return CheckpointPolicy.MUST_SAVE if is_kept else CheckpointPolicy.PREFER_RECOMPUTE

        x = checkpoint(self.first, x, use_reentrant=False)
        contexts = partial(create_selective_checkpoint_contexts, policy)
        return checkpoint(self.second, x, use_reentrant=False, context_fn=contexts)


class Experts(nn.Module):
    """Some experts get no token."""

    def __init__(self) -> None:
        super().__init__()
        self.router = nn.Linear(WIDTH, 4)
        self.experts = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(5))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        tokens = x.flatten(0, 1)
        weights, choices = self.router(tokens).softmax(-1).max(-1)
        result = torch.zeros_like(tokens)
        for number, expert in enumerate(self.experts):
            (rows,) = torch.where(choices == number)
            result = result.index_add(0, rows, (expert(tokens[rows]) * weights[rows, None]).to(result.dtype))
        return result.view_as(x)


MODELS: dict[str, Callable[[], Any]] = {
    "dropout": partial(encoder, 0.1),
    "checkpointing": Checkpointed,
    "experts": Experts,
    "convolutions": convolutions,
    "compiled": lambda: torch.compile(encoder()),
}


def train(name: str, steps: int, *, autocast: bool, device: str, audits: Callable[[int], bool]) -> list[Any]:
    """The losses, the final state and the generator's next number. Each audit must check something, and pass."""
    torch.manual_seed(0)
    model = MODELS[name]().to(device)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    losses = []
    for step in range(steps):
        x = torch.randn(2, 8, WIDTH, device=device)
        audit = ProductAudit()
        if audits(step):
            audit.begin()
        try:
            with torch.autocast(device, torch.bfloat16) if autocast else nullcontext():
                loss = nn.functional.mse_loss(model(x).float(), x.flip(1))
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        finally:
            audit.end()
        result = audit.read()
        assert (result.operator, result.products > 0) == ("", audits(step)), step
        losses.append(loss.detach())
    return [losses, model.state_dict(), optimizer.state_dict()["state"], torch.rand(1, device=device)]


def assert_audits_change_nothing(name: str, steps: int, *, autocast: bool, device: str = "cpu") -> None:
    """Audit that many steps, including the first, with one unaudited step among them."""
    run = partial(train, name, steps + 1, autocast=autocast, device=device)
    audited = run(audits=lambda step: step != 1)
    torch.testing.assert_close(audited, run(audits=lambda step: False), rtol=0, atol=0)
