"""transformers' Trainer with FSDP2 on GPUs, for every release that has it. The script knows nothing about Holdfast.

Each rank writes its final shards to the folder `out`.
"""

import os
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch.distributed.tensor import DTensor
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments, set_seed

os.environ["FSDP_VERSION"] = "2"  # as `accelerate launch` does, because transformers 4 ignores the version below
set_seed(0)
settings = TrainingArguments(
    "out",
    max_steps=10,
    per_device_train_batch_size=2,
    learning_rate=1e-2,
    save_strategy="no",
    disable_tqdm=True,
    report_to=[],
    fsdp="full_shard auto_wrap",
    fsdp_config={"version": 2},
)
sizes = {"vocab_size": 64, "hidden_size": 16, "intermediate_size": 17, "num_attention_heads": 2}
model = LlamaForCausalLM(LlamaConfig(**sizes, num_hidden_layers=1, attention_dropout=0.1, attn_implementation="eager"))
initial = model.model.norm.weight.detach().clone()
examples = [{"input_ids": row, "labels": row} for row in torch.randint(64, (48, 8))]
trainer = Trainer(model=model, args=settings, train_dataset=examples)
trainer.train()

weights = trainer.model.state_dict()
assert all(isinstance(weight, DTensor) for weight in weights.values())
assert not torch.equal(weights["model.norm.weight"].full_tensor().cpu(), initial)
rank = torch.distributed.get_rank()
shards = {f"{rank}.{name}": weight.to_local().cpu() for name, weight in weights.items()}
Path("out").mkdir(exist_ok=True)
save_file(shards, f"out/rank-{rank}.safetensors")
torch.distributed.destroy_process_group()
