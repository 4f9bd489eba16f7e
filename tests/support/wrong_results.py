"""A device that silently returns wrong results, in one thread, which may be one rank of several."""

import random

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from support.wrong_products import damage

PRODUCTS = (torch.ops.aten.mm, torch.ops.aten.addmm, torch.ops.aten.bmm)


class WrongResults(TorchDispatchMode):
    """Corrupts the float32 result of each call of the `operators` for whose number `is_hit` holds."""

    def __init__(self, is_hit, *, operators=PRODUCTS, burst=False):
        super().__init__()
        self.is_hit = is_hit
        self.operators = operators
        self.burst = burst
        self.calls = 0
        self.hits = []

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **kwargs or {})
        if func.overloadpacket in self.operators:
            self.calls += 1
            if self.is_hit(self.calls):
                self.hits.append(str(func.overloadpacket))
                damage(result, "burst" if self.burst else "bit", random.Random(0))
        return result


def in_steps(runner, mode):
    """Make a Trainer's StepRunner compute under `mode`."""
    compute = runner.compute

    def wrong(ready):
        with mode:
            return compute(ready)

    runner.compute = wrong
    return mode
