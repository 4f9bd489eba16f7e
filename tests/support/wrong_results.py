"""A device that silently returns wrong results, as a dispatch mode below those of the product."""

import random

import torch
from torch.utils._python_dispatch import TorchDispatchMode

PRODUCTS = (torch.ops.aten.mm, torch.ops.aten.addmm, torch.ops.aten.bmm)


class WrongResults(TorchDispatchMode):
    """Corrupts the float32 result of each call of the `operators` for whose number `is_hit` holds."""

    def __init__(self, is_hit, *, operators=PRODUCTS, burst=False):
        super().__init__()
        self.is_hit, self.operators, self.burst = is_hit, operators, burst
        self.calls = 0
        self.hits = []

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **kwargs or {})
        if func.overloadpacket in self.operators:
            self.calls += 1
            if self.is_hit(self.calls):
                self.hits.append(str(func.overloadpacket))
                chance = random.Random(len(self.hits) if self.operators is PRODUCTS else 0)
                words = result.view(torch.int32)[chance.randrange(len(result))]
                if self.burst:
                    words ^= chance.randrange(1, 1 << 23)
                else:
                    words[chance.randrange(len(words))] ^= 1 << chance.randrange(23)
        return result


def in_steps(runner, mode):
    """Make a Trainer's StepRunner compute under `mode`."""
    compute = runner.compute

    def wrong(ready):
        with mode:
            return compute(ready)

    runner.compute = wrong
    return mode
