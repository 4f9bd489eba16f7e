"""The job that wrote `preempted` in e2393a22-protect. It runs unchanged under later releases.

Usage: holdfast run --protect preempted.py [STEP]. After STEP it gets the request that follows SIGTERM with
enable_jit_checkpoint, so the Trainer saves, stops and exits with 0. The weights after each step go to expected.json.
"""

import json
import sys
from pathlib import Path

import torch
from transformers import Trainer, TrainerCallback, TrainingArguments
from transformers.trainer_jit_checkpoint import JITCheckpointCallback

torch.manual_seed(0)
weights = {}


class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": (super().forward(x) - 1).square().mean()}


class Recorder(TrainerCallback):
    def on_optimizer_step(self, args, state, control, model, **_):
        weights[state.global_step + 1] = {name: value.flatten().tolist() for name, value in model.named_parameters()}
        if [str(state.global_step + 1)] == sys.argv[1:]:
            jit = next(one for one in trainer.callback_handler.callbacks if isinstance(one, JITCheckpointCallback))
            jit.jit_manager.is_checkpoint_requested = True


quiet = {"save_strategy": "no", "use_cpu": True, "disable_tqdm": True, "enable_jit_checkpoint": True}
arguments = TrainingArguments("out", max_steps=8, learning_rate=0.05, per_device_train_batch_size=2, **quiet)
trainer = Trainer(
    Net(3, 2), arguments, train_dataset=[{"x": row} for row in torch.randn(12, 3)], callbacks=[Recorder()]
)
trainer.train()
Path("expected.json").write_text(json.dumps({"weights": weights}))
