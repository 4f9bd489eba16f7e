"""A device that computes some matrix products wrongly. It replaces kernels, so it is below every dispatch mode."""

import random
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch

DAMAGES = ("bit", "burst")
_INTEGERS = {2: torch.int16, 4: torch.int32, 8: torch.int64}


def damage(result: torch.Tensor, kind: str, chance: random.Random) -> None:
    """Flip one bit, or several in each of a few neighbouring elements. The values stay finite and ordinary."""
    words = result.view(_INTEGERS[result.element_size()]).view(-1)
    mantissa_bits = 7 if result.element_size() == 2 else 23
    start = chance.randrange(len(words))
    if kind == "bit":
        words[start] ^= 1 << chance.randrange(mantissa_bits)
    else:
        words[start : start + 8] ^= chance.randrange(1, 1 << mantissa_bits)


@contextmanager
def wrong_products(choose: Callable[[str], str], key: str = "CPU") -> Iterator[None]:
    """`choose` gets the name of each product, and returns one of DAMAGES or an empty string."""
    chance = random.Random(0)

    def kernel(name: str, *args: Any, **kwargs: Any) -> torch.Tensor:
        result = getattr(torch.ops.aten, name).out(*args, **kwargs, out=args[-1].new_empty(0))
        if kind := choose(f"aten.{name}"):
            damage(result, kind, chance)
        return result

    library = torch.library.Library("aten", "IMPL")
    with warnings.catch_warnings(action="ignore"):  # torch warns of each kernel that is replaced.
        for name in ("mm", "addmm", "bmm"):
            library.impl(name, partial(kernel, name), key)
    try:
        yield
    finally:
        library._destroy()
