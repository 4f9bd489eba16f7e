"""A small transformers model with dropout, clipping and tied weights, in any layout. Ranks are seeded differently."""

import argparse
import json
import os
import re
import time
from pathlib import Path

import torch
import transformers
from safetensors.torch import save_file
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

import holdfast

from support import experts
from support.pacing import report_no_timings
from support.scripts.elastic import obey
from support.shared_gpus import share_gpus_if_needed

WORDS = 1024
ON_MOCK_GPUS = {"experts_implementation": "eager", "num_hidden_layers": 1, "first_k_dense_replace": 0}
"""The mocks are slow, and lack the kernels of the default experts."""


def make_model(name, dropout=0.1):
    if "/" in name:
        return transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32, attention_dropout=dropout)
    if name == "deepseek_v3":
        changes = ON_MOCK_GPUS if torch.cuda.is_available() else {}
        return experts.add_counters(experts.make_model(name, vocab_size=WORDS, attention_dropout=dropout, **changes))
    sizes = {"vocab_size": WORDS, "hidden_size": 64, "num_hidden_layers": 2, "intermediate_size": 1024, "head_dim": 16}
    sizes |= {
        "num_attention_heads": 4,
        "num_key_value_heads": 4,
        "attention_dropout": dropout,
        "tie_word_embeddings": True,
    }
    if name == "qwen3_moe":
        sizes |= {
            "num_experts": 8,
            "num_experts_per_tok": 2,
            "moe_intermediate_size": 128,
            "output_router_logits": True,
        }
    return transformers.AutoModelForCausalLM.from_config(transformers.AutoConfig.for_model(name, **sizes))


def make_rows():
    return torch.randint(WORDS, (64, 8), generator=torch.Generator().manual_seed(0))


def make_optimizer(parameters, muon=""):
    """Muon takes the parameters whose names match the pattern, with one iteration because bfloat16 is slow on CPUs."""
    if not muon:
        return torch.optim.AdamW(parameters, lr=1e-3)
    named = list(parameters.named_parameters())
    return (
        torch.optim.Muon([p for name, p in named if re.search(muon, name)], lr=1e-2, ns_steps=1),
        torch.optim.AdamW([p for name, p in named if not re.search(muon, name)], lr=1e-3, eps=1e-5),
    )


def once(marker):
    first = not marker.exists()
    marker.touch()
    return first


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--model", default="llama")
    parser.add_argument("--steps", type=int, default=8)
    parser.add_argument("--config", type=json.loads, default={})
    parser.add_argument("--lora", action="store_true")
    parser.add_argument("--muon", default="", metavar="PATTERN")
    parser.add_argument("--wrap-blocks", action="store_true")
    parser.add_argument("--dropout", type=float, default=0.1)
    parser.add_argument("--meta", action="store_true")
    parser.add_argument("--orders", type=json.loads, default={}, help="by step, as in elastic.py")
    parser.add_argument("--slow-until", type=Path, metavar="FILE")
    parser.add_argument("--die-after-the-loop", type=int, metavar="RANK")
    parser.add_argument("--out", type=Path, required=True)
    arguments = parser.parse_args()
    arguments.out.mkdir(parents=True, exist_ok=True)
    share_gpus_if_needed()
    report_no_timings()
    torch.manual_seed(int(os.environ.get("RANK", "0")))
    with torch.device("meta" if arguments.meta else "cpu"):
        model = make_model(arguments.model, arguments.dropout)
    if arguments.wrap_blocks:
        model.model.layers = torch.nn.ModuleList(map(checkpoint_wrapper, model.model.layers))
    if arguments.lora:
        import peft

        model = peft.get_peft_model(model, peft.LoraConfig(r=4, lora_dropout=0.1, target_modules="all-linear"))
    data = [{"input_ids": row, "labels": row} for row in make_rows()]
    config = {name: getattr(torch, one) if "float" in str(one) else one for name, one in arguments.config.items()}

    def optimizer(parameters):
        made = make_optimizer(parameters, arguments.muon)
        if experts.routers_of(model):
            made.register_step_post_hook(lambda *_: experts.balance(model))
        return made

    trainer = holdfast.Trainer(
        model=model,
        optimizer=optimizer,
        data=data,
        validation=data,
        metrics=lambda output, target: {"largest": output.logits.max()},
        **{"microbatch_size": 2, "microbatches": 4, "clip_norm": 0.5, "validate_every": 4, **config},
    )
    told = []
    for step in trainer.steps(until=arguments.steps):
        if not trainer.rank and str(step.number) in arguments.orders and once(arguments.out / str(step.number)):
            obey(arguments.orders[str(step.number)])
        while arguments.slow_until is not None and not arguments.slow_until.exists():
            time.sleep(0.5)
            if step.number < arguments.steps:
                break
        one = step.run()
        told.append([one.step, one.loss, one.grad_norm, one.validation_loss, one.tokens, one.ledger, one.metrics])
        if step.number == 2:
            trainer.save_pretrained(arguments.out / "early")
    if trainer.rank == arguments.die_after_the_loop and once(arguments.out / "died"):
        os.kill(os.getpid(), 9)
    trainer.save_pretrained(arguments.out / "model")
    state = {name: tensor.cpu() for name, tensor in trainer.final_state().items()}
    save_file(state, arguments.out / f"rank-{trainer.rank}.safetensors")
    (arguments.out / f"rank-{trainer.rank}.json").write_text(json.dumps(told))


if __name__ == "__main__":
    main()
