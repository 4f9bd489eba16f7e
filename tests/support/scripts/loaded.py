"""Trains a few steps, and writes which modules its process has, and which names of other packages lead to Holdfast.

loaded.py protect|trainer STEPS
"""

import json
import os
import signal
import sys
import time
from pathlib import Path
from types import FunctionType, ModuleType

import torch

import holdfast

HAD_TRAINER = "holdfast.runtime.trainer.api" in sys.modules
RANK = int(os.environ["RANK"])
INCARNATION = int(os.environ["HOLDFAST_INCARNATION"])


def patched():
    """Functions whose code is Holdfast's, in the modules of other packages and in their classes."""
    for name, module in list(sys.modules.items()):
        if type(module) is not ModuleType or name.startswith(("holdfast", "__")):
            continue
        classes = {key: kind for key, kind in vars(module).items() if type.__instancecheck__(type, kind)}
        owners = {name: module} | {f"{name}.{key}": kind for key, kind in classes.items() if kind.__module__ == name}
        for path, owner in owners.items():
            for key, value in vars(owner).items():
                if type(value) is FunctionType and value.__globals__.get("__name__", "").startswith("holdfast"):
                    yield f"{path}.{key}"


def protected_steps(until):
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    run = holdfast.protect(model, optimizer)
    for _, batch in run.batches(torch.utils.data.DataLoader(torch.ones(16, 2)), until=until):
        yield run.step + 1
        optimizer.zero_grad()
        model(batch).sum().backward()
        optimizer.step()


def trainer_steps(until):
    """Rank 1 dies after each step until it is replaced by a standby that was forked after the first ranks' report."""
    trainer = holdfast.Trainer(
        layers=[lambda: torch.nn.Linear(2, 2)] * 2,
        optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.1),
        loss=torch.nn.functional.mse_loss,
        data=torch.utils.data.TensorDataset(torch.ones(16, 2), torch.ones(16, 2)),
        microbatch_size=1,
        microbatches=2,
    )
    for step in trainer.steps(until=until):
        yield step.run().step
        if RANK == 1 and not HAD_TRAINER and trainer.step < until:
            time.sleep(2**INCARNATION)
            os.kill(os.getpid(), signal.SIGKILL)


for step in (protected_steps if sys.argv[1] == "protect" else trainer_steps)(int(sys.argv[2])):
    os.environ.setdefault("FIRST_STEP", str(step))  # That of this process. A variable would be restored.
first_step = int(os.environ.get("FIRST_STEP", "0"))
found = {"modules": list(sys.modules), "patched": list(patched()), "had Trainer": HAD_TRAINER}
sources = [module.__file__ for name, module in sys.modules.items() if name.startswith("holdfast")]
found["lines"] = sum(Path(source).read_text().count("\n") for source in sources)
Path(f"rank-{RANK}-{INCARNATION}.json").write_text(json.dumps({**found, "first step": first_step}))
