"""The job that wrote e9cb65c7-experts. It runs unchanged under later releases.

Usage: holdfast run experts.py. The weights after each step go to expected.json.
"""

import json
from pathlib import Path

import torch
from transformers import Qwen3MoeConfig, Qwen3MoeForCausalLM

import holdfast

torch.manual_seed(0)
sizes = {"vocab_size": 8, "hidden_size": 8, "num_hidden_layers": 2, "num_attention_heads": 1, "num_key_value_heads": 1}
experts = {"num_experts": 2, "num_experts_per_tok": 2, "moe_intermediate_size": 8, "initializer_range": 0.5}
trainer = holdfast.Trainer(
    model=Qwen3MoeForCausalLM(Qwen3MoeConfig(**sizes, **experts)),
    optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.05, momentum=0.9),
    data=[{"input_ids": row, "labels": row} for row in torch.randint(8, (16, 4))],
    microbatch_size=2,
    microbatches=2,
    expert_slices=2,
)
weights = {}
for step in trainer.steps(until=5):
    number = step.run().step
    weights[number] = {name: value.flatten().tolist() for name, value in trainer.state_dict().items()}
if trainer.rank == 0:
    Path("expected.json").write_text(json.dumps({"weights": weights}))
