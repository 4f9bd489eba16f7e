"""The job that wrote the stored checkpoints and run folders. It runs unchanged under every release.

Usage: holdfast run --nproc-per-node 2 train.py STEPS. Each rank writes its live parameters and the losses to
expected-RANK.json, without going through a checkpoint.
"""

import json
import sys
from pathlib import Path

import torch

from holdfast.runtime import Trainer

torch.manual_seed(0)
layers = [torch.nn.Linear(3, 4), torch.nn.Linear(4, 2)]
data = [(torch.randn(3), torch.randn(2)) for _ in range(32)]
trainer = Trainer(
    layers=layers,
    loss=torch.nn.functional.mse_loss,
    optimizer=lambda parameters: torch.optim.AdamW(parameters, lr=0.05),
    scheduler=lambda optimizer: torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.5),
    data=data,
    microbatch_size=2,
    microbatches=2,
)
losses = {}
for step in trainer.steps(until=int(sys.argv[1])):
    result = step.run()
    losses[result.step] = result.loss
own = layers[trainer.rank].named_parameters()
weights = {f"{trainer.rank}.{name}": value.flatten().tolist() for name, value in own}
Path(f"expected-{trainer.rank}.json").write_text(json.dumps({"losses": losses, "weights": weights}))
