"""Leaves a Trainer's loop after step 5 and saves the model. Each entry of --die kills a rank once."""

import argparse
import os
import signal
import sys
from pathlib import Path

import torch
from torch import nn
from torch.nn.utils import prune

from holdfast import Trainer

parser = argparse.ArgumentParser()
parser.add_argument("--die", nargs="*", default=[], help="such as body-1 or save-0")
parser.add_argument("--stored", action="store_true", help="the script keeps the iterator, so that it is not closed")
parser.add_argument("--stays", type=int, help="this rank does not leave")
parser.add_argument("--abrupt", action="store_true", help="rank 0 ends with os._exit()")
parser.add_argument("--prune", action="store_true", help="change the model after the loop, instead of saving it")
parser.add_argument("--error", choices=("once", "always"), help="an evaluation with other weights fails once")
parser.add_argument("--zero", type=int, default=3)
parser.add_argument("--steps", type=int, default=20)
parser.add_argument("--out", default="out")
arguments = parser.parse_args()
RANK = int(os.environ.get("RANK", 0))


def may_die(place):
    marker = Path(arguments.out).with_name(f"{place}-{RANK}")
    if marker.name in arguments.die and not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)


class Model(nn.Sequential):
    def save_pretrained(self, path):
        may_die("save")
        torch.save(self.state_dict(), Path(path, "model.pt"))


torch.manual_seed(0)
data = torch.utils.data.TensorDataset(*torch.randn(2, 64, 16))
torch.manual_seed(RANK)
model = Model(nn.Linear(16, 16), nn.Linear(16, 16))
trainer = Trainer(
    model=model,
    optimizer=torch.optim.AdamW,
    loss=nn.functional.mse_loss,
    data=data,
    microbatch_size=4,
    microbatches=4,
    stages=1,
    zero=arguments.zero,
)
stored = trainer.steps(until=arguments.steps) if arguments.stored else None
for step in stored or trainer.steps(until=arguments.steps):
    step.run()
    if arguments.error == "once" and step.number == 3 and not Path("failed").exists():
        Path("failed").touch()
        nn.init.zeros_(model[0].weight)
        raise RuntimeError("the evaluation has failed")
    if arguments.error == "always" and step.number == 2:
        raise RuntimeError("the save has failed")
    if step.number == 5 < arguments.steps and arguments.stays != RANK:
        may_die("body")
        break
if arguments.prune:
    nn.init.zeros_(model[0].weight)
    prune.l1_unstructured(model[1], "weight", 0.5)
if RANK or arguments.prune:
    sys.exit(0)
trainer.save_pretrained(arguments.out)
if arguments.abrupt:
    os._exit(0)
