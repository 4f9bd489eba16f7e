"""Train a tiny hybrid model of transformers on text in four stages, each with one period of its pattern of blocks.

hybrid.py MODEL_TYPE REBUILD STEPS
"""

import sys

import torch
from transformers import AutoConfig, AutoModelForCausalLM

import holdfast
from holdfast.examples.text import load_tokens
from holdfast.runtime import NeighbourOptions

STAGES = 4
COMMON = {"vocab_size": 256, "hidden_size": 32, "intermediate_size": 48, "num_attention_heads": 2}
COMMON |= {"num_key_value_heads": 1, "use_cache": False}
EXPERTS = {"num_experts": 2, "num_experts_per_tok": 2}
MODELS = {
    "qwen3_next": {
        **EXPERTS,
        **dict.fromkeys(("head_dim", "linear_key_head_dim", "linear_value_head_dim"), 16),
        **dict.fromkeys(("linear_num_key_heads", "linear_num_value_heads"), 2),
        **dict.fromkeys(("moe_intermediate_size", "shared_expert_intermediate_size"), 32),
        "num_hidden_layers": 4 * STAGES,
    },
    "gemma4_text": {
        "head_dim": 16,
        "global_head_dim": 32,
        "sliding_window": 8,
        "vocab_size_per_layer_input": 256,
        "hidden_size_per_layer_input": 8,
        "num_hidden_layers": 6 * STAGES,
    },
    "jamba": {
        **EXPERTS,
        "attn_layer_period": 4,
        "attn_layer_offset": 2,
        "mamba_d_state": 4,
        "use_mamba_kernels": False,
        "use_associative_scan": False,
        "num_hidden_layers": 4 * STAGES,
    },
}

kind, rebuild, steps = sys.argv[1:]
torch.manual_seed(0)
config = AutoConfig.for_model(kind, **COMMON | MODELS[kind])
period = config.num_hidden_layers // STAGES
trainer = holdfast.Trainer(
    model=AutoModelForCausalLM.from_config(config, dtype=torch.float32),
    optimizer=lambda parameters: torch.optim.AdamW(parameters, lr=3e-3, fused=True),
    data=[{"input_ids": row, "labels": row} for row in load_tokens()[:64_000].long().view(-1, 16)],
    microbatch_size=16,
    microbatches=1,
    split=[period + 1, period, period, period + 1],
    neighbours=NeighbourOptions(rebuild=rebuild),
)
for step in trainer.steps(until=int(steps)):
    result = step.run()
    if trainer.rank == 0:
        print(f"step {result.step}: loss {result.loss:.3f}", flush=True)
