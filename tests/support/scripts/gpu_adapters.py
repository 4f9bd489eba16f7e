"""Trains LoRA adapters with transformers' Trainer on the mock GPUs, and counts a late step's waits and copies."""

import json
import sys
from pathlib import Path

import torch
import transformers
from safetensors.torch import save_file

from support import zoo
from support.cuda_mock import controls

out, counts = Path(sys.argv[-1]), {}


class Counter(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        counts[state.global_step] = controls.host_synchronizations(this_thread=True), controls.bytes_to_host()


torch.use_deterministic_algorithms(True)
model = zoo.build("lora")
model.large = torch.nn.Parameter(torch.randn(1 << 19), requires_grad=False)
arguments = transformers.TrainingArguments(
    out, max_steps=20, per_device_train_batch_size=2, save_strategy="no", disable_tqdm=True
)
transformers.Trainer(model, arguments, train_dataset=zoo.texts(64), callbacks=[Counter()]).train()
assert model.large.device.type == "cuda"
save_file({name: one.detach().cpu() for name, one in model.named_parameters()}, out / "rank-0.safetensors")
waits, copied = (after - before for before, after in zip(counts[19], counts[20], strict=True))
(out / "rank-0.json").write_text(json.dumps({"waits": waits, "bytes": copied}))
