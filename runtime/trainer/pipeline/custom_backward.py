"""Looks for the user's own code in a backward pass, which, unlike torch's derivatives, may not be linear.

It only decides whether to warn, so it may miss code that a later microbatch adds.
"""

from collections.abc import Iterable, Iterator
from typing import Any

import torch


def nodes_of(outputs: Iterable[torch.Tensor], stop_at: Iterable[Any] = ()) -> Iterator[Any]:
    """Yield each node of the autograd graph of `outputs`."""
    seen = {None, *stop_at}
    waiting: list[Any] = [tensor.grad_fn for tensor in outputs]
    while waiting:
        if (node := waiting.pop()) not in seen:
            seen.add(node)
            yield node
            waiting += [earlier for earlier, _ in node.next_functions]


def custom_function_in(outputs: Iterable[torch.Tensor]) -> str | None:
    """The name of an autograd.Function in the graph of `outputs` that is not Holdfast's own."""
    for node in nodes_of(outputs):
        function = getattr(node, "_forward_cls", None)
        if function is not None and not function.__module__.startswith("holdfast."):
            return f"the autograd.Function {function.__qualname__}"
    return None
