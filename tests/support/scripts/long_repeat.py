"""A Trainer whose state changes in every step. It loses its last stage, and rank 0 while it repeats the lost steps.

Every rank compares its results with a plain loop's, and prints "equal".
"""

import copy
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch import nn

import holdfast

STEPS, LOST_AT, LOST_AGAIN_AT = 44, 39, 36
RANK = int(os.environ["RANK"])
IS_FIRST = os.environ["HOLDFAST_INCARNATION"] == "0"


class Number:
    def __init__(self):
        self.value = 0.0

    def state_dict(self):
        return {"value": self.value}

    def load_state_dict(self, state):
        self.value = state["value"]


class Stream(Number):
    def __init__(self, seen):
        super().__init__()
        self.seen = seen

    def __iter__(self):
        while True:
            self.value += 1
            self.seen.value = 0.9 * self.seen.value + self.value
            inputs = (self.value + torch.arange(8.0)).sin().view(2, 4)
            yield inputs, inputs.flip(1)


def remember(memory, loss):
    memory["average"].mul_(0.9).add_(loss)
    memory["losses"].append(loss)


def fail(*_):
    is_lost = RANK % 2 == 1 and step.number == LOST_AT
    is_lost_again = RANK == 0 and (step.number, trainer.step + 1) == (LOST_AT, LOST_AGAIN_AT)
    if IS_FIRST and is_lost:  # The replicas must die together, or one would restore the other without a repeat.
        Path(f"dying-{RANK}").touch()
        while len([*Path().glob("dying-*")]) < int(os.environ["WORLD_SIZE"]) // 2:
            time.sleep(0.001)
    if IS_FIRST and (is_lost or is_lost_again):
        os.kill(os.getpid(), signal.SIGKILL)


torch.manual_seed(0)
model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
plain = copy.deepcopy(model)
held_out = torch.randn(11, 4), torch.randn(11, 4)
seen = Number()
state = {"seen": seen} if "state" in sys.argv else {}  # Without it, a live replica can restore a rank.
trainer = holdfast.Trainer(
    layers=[*model],
    loss=nn.functional.mse_loss,
    optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.1),
    data=Stream(seen),
    validation=torch.utils.data.TensorDataset(*held_out),
    validate_every=STEPS // 4,
    validation_microbatches="all",
    microbatch_size=2,
    microbatches=2,
    stages=2,
    state=state,
)
trainer.memory.update(average=torch.zeros(3), losses=[])
for layer in model:
    layer.register_forward_hook(fail)
for step in trainer.steps(until=STEPS):
    result = step.run()
    remember(trainer.memory, result.loss)

expected = {"average": torch.zeros(3), "losses": []}
optimizer = torch.optim.SGD(plain.parameters(), lr=0.1)
stream = Stream(Number())
batches = iter(stream)
for _ in range(STEPS):
    losses = [nn.functional.mse_loss(plain(inputs), target) for inputs, target in (next(batches), next(batches))]
    optimizer.zero_grad()
    for loss in losses:
        (loss / 2).backward()
    optimizer.step()
    remember(expected, (losses[0].item() + losses[1].item()) / 2)
next(batches), next(batches)  # The Trainer reads one step ahead.

assert trainer.memory["losses"] == expected["losses"]
assert trainer.memory["average"].equal(expected["average"])
assert not state or seen.value == stream.seen.value
assert all(weight.equal(plain.get_parameter(name)) for name, weight in trainer.final_state().items())
assert abs(result.validation_loss - nn.functional.mse_loss(plain(held_out[0]), held_out[1]).item()) < 1e-6
sys.stdout.write("equal\n")
