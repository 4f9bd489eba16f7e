"""A CPU stand-in for Transformer Engine's delayed scaling, with the names and the life cycle of its release 2.22.

Scales appear in the first FP8 pass, are used through references taken then, and are saved in a form that is not loaded.
A module keeps the first recipe's number format, and replaces its recipe only with one that compares unequal.
"""

import enum
from collections import namedtuple
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import torch

RECIPES = "transformer_engine.common.recipe"
BASE = "transformer_engine.pytorch.module.base"
Limits = namedtuple("Limits", "max_fwd max_bwd")
Format = enum.Enum("Format", {"E4M3": Limits(16, 16), "HYBRID": Limits(16, 64)})


@dataclass
class DelayedScaling:
    margin: int = 0
    fp8_format: Format = Format.HYBRID
    amax_history_len: int = 1024
    amax_compute_algo: Any = "max"


class TEDelayedScaling(DelayedScaling):
    """The default recipe of Megatron 0.21: a plain subclass whose constructor takes the model's configuration."""

    def __init__(self, config, fp8_format):
        super().__init__(config.fp8_margin, fp8_format, config.fp8_amax_history_len, config.fp8_amax_compute_algo)


class Linear(torch.nn.Linear):
    __module__ = BASE
    recipe = DelayedScaling(0, Format.E4M3, 4, torch.amax)
    """Stands for the recipe of the script's autocast()."""

    def __init__(self, width):
        super().__init__(width, width)
        self.fp8 = False
        self.fp8_initialized = False
        self.fp8_meta = {"fp8_checkpoint": False}
        self.quantizers = []

    def init_fp8_meta_tensors(self, recipe):
        limits = recipe.fp8_format.value
        for key, count, largest in (("scaling_fwd", 3, limits.max_fwd), ("scaling_bwd", 2, limits.max_bwd)):
            if key not in self.fp8_meta:
                scale = torch.ones(count * self.fp8_meta["num_gemms"], device=self.weight.device)
                history = scale.new_zeros(recipe.amax_history_len, len(scale))
                self.fp8_meta[key] = SimpleNamespace(scale=scale, amax_history=history)
                self.quantizers.append((scale, history, largest))

    def reset_fp8_meta_tensors(self):
        for scale, history, _ in self.quantizers:
            scale.fill_(1)
            history.zero_()

    def _rounded(self, values, direction):
        scale, history, largest = self.quantizers[direction]
        rounded = (values * scale[0]).round() / scale[0]
        history.copy_(history.roll(1, 0))
        history[0] = values.abs().max()
        recipe = self.fp8_meta["recipe"]
        amax = recipe.amax_compute_algo(history, 0) * 2**recipe.margin
        scale.copy_((largest / amax).where(amax > 0, scale))  # The library also keeps the scale of a zero tensor.
        return rounded

    def forward(self, inputs):
        self.fp8 = self.fp8_meta["fp8_checkpoint"] = self.training
        if not self.fp8:
            self.fp8_initialized = False
            return super().forward(inputs)
        if not self.fp8_initialized or self.recipe != self.fp8_meta["recipe"]:
            self.fp8_meta.update(recipe=self.recipe, num_gemms=1)
            self.init_fp8_meta_tensors(self.recipe)
            self.fp8_initialized = True
        outputs = super().forward(inputs - inputs.detach() + self._rounded(inputs.detach(), 0))
        if outputs.requires_grad:
            outputs.register_hook(lambda gradient: self._rounded(gradient, 1))
        return outputs

    def get_extra_state(self):
        return torch.zeros(int(self.fp8), dtype=torch.uint8)

    get_extra_state.__module__ = BASE

    def set_extra_state(self, state):
        if state.numel():
            raise RuntimeError("pickles are not allowed")
