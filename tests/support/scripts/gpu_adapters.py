"""Trains LoRA adapters with transformers' Trainer on the simulated GPU, and counts a late step's waits and copies."""

import json
import os
import sys
from pathlib import Path

import torch
import transformers
from safetensors.torch import save_file

from support import zoo
from support.simulated_gpu import device

out, counts = Path(sys.argv[-1]), {}


class Arguments(transformers.TrainingArguments):
    """transformers and Accelerate look only for the accelerators that they know."""

    @property
    def device(self):
        return super().device and torch.device("sim:0")


class Counter(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        counts[state.global_step] = device.host_synchronizations(this_thread=True), device.bytes_to_host()


os.environ["ACCELERATE_TORCH_DEVICE"] = "sim:0"
torch.use_deterministic_algorithms(True)
model = zoo.build("lora")
model.large = torch.nn.Parameter(torch.randn(1 << 19), requires_grad=False)
arguments = Arguments(out, max_steps=20, per_device_train_batch_size=2, save_strategy="no", disable_tqdm=True)
transformers.Trainer(model, arguments, train_dataset=zoo.texts(64), callbacks=[Counter()]).train()
assert model.large.device.type == "sim"
save_file({name: one.detach().cpu() for name, one in model.named_parameters()}, out / "rank-0.safetensors")
waits, copied = (after - before for before, after in zip(counts[19], counts[20], strict=True))
(out / "rank-0.json").write_text(json.dumps({"waits": waits, "bytes": copied}))
