"""A transformers Trainer script that knows nothing of Holdfast. Its model has tied weights and dropout."""

import argparse
import json
import os
from pathlib import Path

import torch
from torch.utils._pytree import tree_map_only
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

from support.shared_gpus import share_gpus_if_needed

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int)
parser.add_argument("--out", type=Path)
arguments = parser.parse_args()
share_gpus_if_needed()
torch.use_deterministic_algorithms(True)
torch.manual_seed(0)
sizes = {"vocab_size": 32, "hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
model = LlamaForCausalLM(LlamaConfig(**sizes, tie_word_embeddings=True, attention_dropout=0.1))
settings = TrainingArguments(
    str(arguments.out),
    max_steps=arguments.steps,
    per_device_train_batch_size=2,
    gradient_accumulation_steps=2,
    learning_rate=0.01,
    logging_steps=3,
    save_strategy="no",
    disable_tqdm=True,
)
data = [{"input_ids": row, "labels": row} for row in torch.randint(32, (56, 8))]
trainer = Trainer(model, settings, train_dataset=data)
trainer.train()
assert model.device.type != "cpu"
assert model.lm_head.weight is model.model.embed_tokens.weight
state = [model.state_dict(), trainer.optimizer.state_dict(), [one.get("loss") for one in trainer.state.log_history]]
torch.save(tree_map_only(torch.Tensor, torch.Tensor.cpu, state), arguments.out / f"state{settings.process_index}.pt")
(arguments.out / f"seen{settings.process_index}.json").write_text(json.dumps({"pid": os.getpid(), "place": []}))
torch.distributed.destroy_process_group()
