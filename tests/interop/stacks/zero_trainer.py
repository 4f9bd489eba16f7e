"""transformers' Trainer with DeepSpeed on a tiny GPT-2, with dropout, shuffling, accumulation and evaluation."""

import os

import deepspeed
import torch
from common import gpt2, texts, training_arguments
from transformers import GPT2LMHeadModel, Trainer, TrainingArguments, set_seed
from zero_common import arguments, config, save


def pretrained():
    """The model in ../pretrained. Each time that rank 0 copies its weights, it adds a line to the file `loads`."""
    load = torch.nn.LayerNorm._load_from_state_dict

    def logged(module, state, prefix, *rest):
        with open("loads", "a") as file:
            os.write(file.fileno(), b"once\n" * ("ln_f" in prefix))  # A repeated setup's file.write() is undone.
        load(module, state, prefix, *rest)

    torch.nn.LayerNorm._load_from_state_dict = logged
    return GPT2LMHeadModel.from_pretrained("../pretrained")


class WithReference(Trainer):
    """Keeps a frozen model in an engine of its own, as TRL's DPOTrainer does."""

    def __init__(self, **given):
        super().__init__(**given)
        frozen = {"train_micro_batch_size_per_gpu": 1, "zero_optimization": {"stage": 3}}
        self.ref_model = deepspeed.initialize(model=gpt2(), config=frozen)[0]
        self.ref_model.eval()

    def compute_loss(self, model, inputs, return_outputs=False, **_):
        outputs = model(**inputs)
        with torch.no_grad():
            anchor = self.ref_model(**inputs).logits
        loss = outputs.loss + (outputs.logits - anchor).square().mean()
        return (loss, outputs) if return_outputs else loss


given = arguments("--scheduler", "--pretrained", "--reads-weights", "--reference")
settings = {**config(given), "bf16": {"enabled": False}}
if given.scheduler:
    settings["scheduler"] = {"type": "WarmupLR", "params": {"warmup_max_lr": "auto", "warmup_num_steps": "auto"}}
options = {**training_arguments(given), "use_cpu": False, "optim": "adamw_torch", "warmup_steps": 10}
options = TrainingArguments(**options, deepspeed=settings, eval_strategy="steps", eval_steps=3)
set_seed(0)
model = pretrained() if given.pretrained else gpt2()
if given.reads_weights:
    with deepspeed.zero.GatheredParameters(model.lm_head.weight):
        options.learning_rate *= 1 + model.lm_head.weight.std().item()
kind = WithReference if given.reference else Trainer
trainer = kind(model=model, args=options, train_dataset=texts(40), eval_dataset=texts(4))
result = trainer.train()
assert trainer.deepspeed.dp_world_size == options.world_size > 1
save(given, trainer.deepspeed, result.training_loss, [one.get("grad_norm") for one in trainer.state.log_history])
