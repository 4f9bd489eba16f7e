"""Observes the batches and the loss of a script's step, which Holdfast does not compute itself."""

from __future__ import annotations

import functools
from collections.abc import Iterable
from typing import Any

import torch

from ...base.state.digest import digest
from ...base.state.inspection import all_items, instances_in
from ...base.state.model_inputs import ModelInputs
from ...protect.restart.pipelining import ShapeInference
from ..search.digests import combined, plain_tensor
from .compare import BATCH, LOSS


class StepWatch:
    """Active from its construction until close(). Main thread only.

    torch has no hook for the start of a backward pass, so torch.autograd.backward() is wrapped until its next call.
    """

    def __init__(self, models: Iterable[Any]) -> None:
        self._batches: list[int] = []
        self._loss: torch.Tensor | None = None
        self._inputs = ModelInputs(models, self._on_inputs)
        self._backward = torch.autograd.backward

        @functools.wraps(self._backward)
        def backward(tensors: Any, *given: Any, **named: Any) -> None:
            if not torch.compiler.is_compiling() and not ShapeInference.is_running:  # A chunked loss calls it.
                self._unwrap()
                self._loss = plain_tensor(tensors)
            self._backward(tensors, *given, **named)

        self._wrapper = torch.autograd.backward = backward

    def note_batch(self, batch: Any) -> None:
        """Include a batch that Holdfast has read for the step."""
        self._batches.append(digest(batch))

    def close(self) -> dict[str, str]:
        """Stop observing, and return what was seen."""
        self._inputs.close()
        self._unwrap()
        seen = {BATCH: combined(map(str, self._batches))} if self._batches else {}
        if self._loss is not None and self._loss.numel() == 1 and self._loss.is_floating_point():
            seen[LOSS] = repr(self._loss.item())
        return seen

    def _on_inputs(self, inputs: Any) -> None:
        """Without a loader, the batch is what the first model gets, except for the activations of another rank."""
        tensors = instances_in([("", inputs)], torch.Tensor, 5, all_items)
        data = [plain_tensor(tensor) for tensor in tensors if not tensor.requires_grad]
        if data and not self._batches:
            self._batches += sorted(map(digest, data))  # Keyword arguments may come from a set.

    def _unwrap(self) -> None:
        if torch.autograd.backward is self._wrapper:
            torch.autograd.backward = self._backward
