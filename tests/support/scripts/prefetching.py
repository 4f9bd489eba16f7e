"""The guide's prefetch loop, in a script that chooses its own devices and never sets a current one.

    prefetching.py FIRST SECOND      the devices of the two layers

It prints its final state and what it observed of the devices, as JSON.
"""

import json
import sys

import torch
from torch import nn

import holdfast
from holdfast.runtime.base.device.backend import cuda_contexts

first, second = sys.argv[1:]


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.one, self.two = nn.Linear(4, 4).to(first), nn.Linear(4, 4).to(second)

    def forward(self, x, y):
        hidden = nn.functional.dropout(self.one(x), 0.3).cpu().to(second)  # A direct copy gives every GPU a context.
        return (nn.functional.dropout(self.two(hidden), 0.3) - y).square().mean()


class Average:
    value = None

    def state_dict(self):
        return {"value": self.value}

    def load_state_dict(self, state):
        self.value = state["value"]


def get_batch():
    return torch.randn(8, 4, device=first), torch.randn(8, 4).to(second)


torch.manual_seed(0)
model, average, lr = holdfast.build(Net), Average(), torch.tensor(0.1, device=first)
optimizer = torch.optim.SGD([{"params": model.one.parameters(), "lr": lr}, {"params": model.two.parameters()}], lr=0.1)
run = holdfast.protect(model, optimizer, average)
x, y = run.memory["ahead"] if run.step else get_batch()
while run.step < 6:
    loss = model(x, y)
    x, y = run.memory["ahead"] = get_batch()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    optimizer.param_groups[0]["lr"].mul_(0.9)
    average.value = loss.detach() if average.value is None else torch.stack([average.value, loss.detach()]).mean()
    run.commit()
run.end()

state = [tensor.tolist() for tensor in (*model.parameters(), average.value, lr)]
observed = {"contexts": cuda_contexts(), "current": torch.accelerator.current_device_index(), "source": run.source}
print(json.dumps({"state": state, **observed}))
