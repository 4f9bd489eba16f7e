"""Estimates the multiplications of an operation from the shapes of its arguments.

Only matrix products, convolutions and attention count. An expert therefore costs what the tokens that it receives do.
"""

import math
import re
from collections.abc import Sequence
from typing import Any, Final

import torch
from torch import nn

from holdfast.proto.planning.default_split import LOOKUP_COST, LOOKUP_TOKENS_MIN

from .nested_tensors import tensors_in

_PRODUCT: Final = re.compile(r"(linear|matmul|__r?matmul__|b?mm|addmm|baddbmm|.*grouped_mm.*)(\.default)?")
_WITH_BIAS_FIRST: Final = ("addmm", "baddbmm")
_MATRICES_INSIDE: Final = re.compile(r"multi_head_attention_forward|(lstm|gru|rnn_tanh|rnn_relu)(_cell)?|bilinear")


def work_of(name: str, args: Sequence[Any], read: Sequence[torch.Tensor], result: Any, *, recomputed: bool) -> float:
    """The multiplications of the forward and the backward pass. `read` are the tensors whose values it reads."""
    if len(read) < 2 or (output := next(iter(tensors_in(result)), None)) is None or output.is_nested:
        return 0.0
    factors = read[1:3] if name in _WITH_BIAS_FIRST else read[:2]
    gradients = sum(factor.requires_grad for factor in factors) if torch.is_grad_enabled() else 0
    passes = 1 + gradients + (recomputed and gradients > 0)
    return passes * _forward_work(name, args, read, output)


def _forward_work(name: str, args: Sequence[Any], read: Sequence[torch.Tensor], output: torch.Tensor) -> float:
    first, second = read[:2]
    if _PRODUCT.fullmatch(name):
        left = second if name in (*_WITH_BIAS_FIRST, "__rmatmul__") else first
        return output.numel() * left.shape[-1]
    if name.startswith("conv") and second.dim() > 2:
        return (first if "transpose" in name else output).numel() * math.prod(second.shape[1:])
    if name in ("scaled_dot_product_attention", "flex_attention"):
        return first.numel() * second.shape[-2]  # Two products, of which a causal mask skips half.
    if "flash_attn" in name and first.dim() == 4:
        return first.numel() * second.shape[1]
    if name == "einsum" and isinstance(args[0], str):
        return _einsum_work(args[0], read)
    if name == "embedding":
        return LOOKUP_COST * max(first.numel(), LOOKUP_TOKENS_MIN) * second.numel() if second.requires_grad else 0.0
    if _MATRICES_INSIDE.fullmatch(name):
        matrices = (tensor for tensor in read if isinstance(tensor, nn.Parameter) and tensor.dim() > 1)
        return math.prod(first.shape[:-1]) * sum(matrix.numel() for matrix in matrices)
    return 0.0


def _einsum_work(equation: str, operands: Sequence[torch.Tensor]) -> float:
    """The product of the sizes of all distinct indices."""
    sizes: dict[str, int] = {}
    for indices, operand in zip(equation.replace(" ", "").partition("->")[0].split(","), operands, strict=False):
        leading, _, trailing = indices.partition("...")
        end = operand.dim() - len(trailing)
        sizes |= zip(leading + trailing, (*operand.shape[: len(leading)], *operand.shape[end:]), strict=False)
        sizes["..."] = max(sizes.get("...", 1), math.prod(operand.shape[len(leading) : end]))
    return math.prod(sizes.values())
