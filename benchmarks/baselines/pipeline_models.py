"""The workloads of `holdfast bench pipeline`. Each describes one model and its data to a Trainer and to torch."""

import argparse
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset

from holdfast.examples import model as decoders

SAMPLES = 4096


@dataclass(frozen=True, kw_only=True)
class Workload:
    layers: list[nn.Module]
    """Each maps one tensor to one tensor."""
    loss: Callable[[Tensor, Tensor], Tensor]
    data: Dataset[tuple[Tensor, Tensor]]
    for_trainer: dict[str, Any] | None = None
    """Replaces the three above in a Trainer's arguments."""
    tied: nn.Parameter | None = None
    """A weight of both the first and the last layer."""


def decoder(arguments: argparse.Namespace) -> Workload:
    width = arguments.width
    config = decoders.DecoderConfig(dim=width, layers=arguments.blocks, heads=width // 64, context=arguments.tokens)
    layers = [build() for build in decoders.build_layers(config)]
    rows = torch.randint(config.vocab, (SAMPLES, arguments.tokens + 1))
    return Workload(layers=layers, loss=decoders.loss, data=TensorDataset(rows[:, :-1], rows[:, 1:]))


class _PositionedBlock(nn.Module):
    """A block of a transformers Llama, with rotary embeddings that are computed once."""

    def __init__(self, block: nn.Module, positions: tuple[Tensor, Tensor]) -> None:
        super().__init__()
        self.block = block
        self._positions = positions

    def forward(self, hidden: Tensor) -> Tensor:
        return self.block(hidden, position_embeddings=self._positions)


def pretrained(arguments: argparse.Namespace) -> Workload:
    """A Trainer gets the unmodified model. For torch, it is split by hand."""
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained(arguments.folder, dtype=torch.float32).train()
    vocabulary = model.config.vocab_size
    body = model.model
    positions = body.rotary_emb(torch.empty(0), torch.arange(arguments.tokens)[None])
    blocks = [_PositionedBlock(block, positions) for block in body.layers]
    rows = torch.randint(vocabulary, (SAMPLES, arguments.tokens))
    loss = model.loss_function
    return Workload(
        layers=[body.embed_tokens, *blocks, nn.Sequential(body.norm, model.lm_head)],
        loss=lambda logits, labels: loss(logits, labels, vocabulary),
        data=TensorDataset(rows, rows),
        for_trainer={"model": model, "data": [{"input_ids": row, "labels": row} for row in rows]},
        tied=model.lm_head.weight if model.config.tie_word_embeddings else None,
    )


class _Sleep(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, hidden: Tensor, sleep: Callable[[], None]) -> Tensor:
        context.sleep = sleep
        sleep()
        return hidden.clone()

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, None]:
        context.sleep()
        return gradient, None


class SleepingLayer(nn.Module):
    """Sleeps equally long for its output, its input's gradient and its weight's gradient.

    The last of these sleeps is on the way to the weight, so it follows that gradient wherever an engine postpones it.
    """

    sleeps = 0
    """Of all layers in this process."""

    def __init__(self, sleep_s: float) -> None:
        super().__init__()
        self._sleep_s = sleep_s
        self.linear = nn.Linear(8, 8, bias=False)
        nn.init.orthogonal_(self.linear.weight)

    def forward(self, hidden: Tensor) -> Tensor:
        transposed = self.linear.weight.t()
        if transposed.grad_fn is not None:
            transposed.grad_fn.register_prehook(lambda _: self._sleep())
        return _Sleep.apply(hidden @ transposed, self._sleep)

    def _sleep(self) -> None:
        SleepingLayer.sleeps += 1
        time.sleep(self._sleep_s)


def emulated(arguments: argparse.Namespace) -> Workload:
    layers: list[nn.Module] = [SleepingLayer(arguments.sleep_s) for _ in range(arguments.blocks)]
    return Workload(layers=layers, loss=nn.functional.mse_loss, data=TensorDataset(*torch.randn(2, SAMPLES, 8)))


def build_workload(arguments: argparse.Namespace) -> Workload:
    """Every call returns the same weights and data."""
    torch.manual_seed(0)
    return {"decoder": decoder, "pretrained": pretrained, "emulated": emulated}[arguments.kind](arguments)
