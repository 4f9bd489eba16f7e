"""Small mixtures of experts from transformers, their data, and a router's balancing bias as a script would add it."""

import torch
import transformers

WORDS = 128
LENGTH = 12
ROUTER_LOSS = {"output_router_logits": True, "router_aux_loss_coef": 0.1}
MODELS = {
    "qwen3_moe": {"num_experts": 8, "moe_intermediate_size": 32, "head_dim": 8, **ROUTER_LOSS},
    "gpt_oss": {"num_local_experts": 8, "head_dim": 8, "sliding_window": 6, **ROUTER_LOSS},
    "deepseek_v3": {
        **{"n_routed_experts": 8, "moe_intermediate_size": 32, "n_group": 2, "topk_group": 1},
        **{"kv_lora_rank": 8, "q_lora_rank": 8, "qk_rope_head_dim": 4, "qk_nope_head_dim": 4, "v_head_dim": 8},
        **{"first_k_dense_replace": 1, "num_hidden_layers": 3},
    },
}


def make_model(name, **changes):
    sizes = {"vocab_size": WORDS, "hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 2}
    sizes |= {"num_attention_heads": 4, "num_key_value_heads": 4, "num_experts_per_tok": 3, "initializer_range": 0.2}
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(name, **sizes | MODELS[name] | changes)
    return transformers.AutoModelForCausalLM.from_config(config)


def make_samples(form="padded", count=40):
    samples = []
    for index, words in enumerate(torch.randint(WORDS, (count, LENGTH), generator=torch.Generator().manual_seed(0))):
        positions = torch.arange(LENGTH)
        first = positions < 3 + index * 5 % 8
        if form == "padded":
            fields = {"attention_mask": first.long(), "labels": words.where(first, -100)}
        else:
            positions = positions.where(first, positions - first.sum())
            fields = {"position_ids": positions, "labels": words.where(positions > 0, -100)}
        samples.append({"input_ids": words, **fields})
    return samples


def routers_of(model):
    return [module for module in model.modules() if hasattr(module, "e_score_correction_bias")]


def count_choices(router, inputs, output):
    router.load += output[2].flatten().bincount(minlength=len(router.load))


def add_counters(model, dtype=torch.long, *, persistent=True):
    for router in routers_of(model):
        router.register_buffer("load", torch.zeros(router.num_experts, dtype=dtype), persistent=persistent)
        router.register_forward_hook(count_choices)
    return model


def balance(model, *_):
    """DeepSeek-V3's rule, for an optimizer's step hook."""
    for router in routers_of(model):
        router.e_score_correction_bias += 0.02 * (router.load.float().mean() - router.load).sign()
        router.load.zero_()
