"""An unmodified transformers script with expert parallelism: `expert_parallel.py PRETRAINED OUT SIZE=N ...`.

Each rank writes the complete model that it sees at the end. With STOP_AT, a callback ends the launch at that step.
"""

import os
import sys

import torch
from safetensors.torch import save_file
from torch.distributed.tensor import DTensor
from transformers import AutoModelForCausalLM, Trainer, TrainerCallback, TrainingArguments, set_seed
from transformers.distributed import DistributedConfig


class Stop(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        control.should_training_stop |= str(state.global_step) == os.environ.get("STOP_AT")


pretrained, out, *sizes = sys.argv[1:]
set_seed(0)
layout = DistributedConfig(**{name: int(size) for name, size in (word.split("=") for word in sizes)})
# The default kernels need histc() of integers, which the mock GPUs lack.
kernels = {"experts_implementation": "batched_mm"} if torch.cuda.is_available() else {}
model = AutoModelForCausalLM.from_pretrained(pretrained, distributed_config=layout, **kernels)
data = [{"input_ids": row, "labels": row} for row in torch.randint(64, (64, 8))]
arguments = TrainingArguments(
    out,
    max_steps=14,
    per_device_train_batch_size=2,
    learning_rate=1e-2,
    save_steps=5,
    save_only_model=True,  # transformers cannot save the optimizer of such a model.
    use_cpu=not torch.cuda.is_available(),
    disable_tqdm=True,
)
Trainer(model=model, args=arguments, train_dataset=data, callbacks=[Stop()]).train()
state = model.state_dict()
assert all(value.to_local().shape[0] < value.shape[0] for name, value in state.items() if ".experts." in name)
full = {name: value.full_tensor() if isinstance(value, DTensor) else value for name, value in state.items()}
save_file(full, f"{out}/rank-{os.environ['RANK']}.safetensors")
torch.distributed.barrier()
torch.distributed.destroy_process_group()
