"""transformers' Trainer on a tiny GPT-2, with dropout, shuffling, accumulation and evaluation."""

import contextlib
import os

import torch
from common import arguments, gpt2, save, texts, training_arguments
from transformers import Trainer, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

given = arguments("--lora", "--resume", "--within-epochs", "--search", "--retry")
torch.manual_seed(0)
model = gpt2()
if given.lora:
    from peft import LoraConfig, get_peft_model

    model = get_peft_model(model, LoraConfig(r=2, lora_dropout=0.1, fan_in_fan_out=True, task_type="CAUSAL_LM"))
saving = {"save_strategy": "epoch"} if given.resume else {}
if given.within_epochs:
    saving = {"save_strategy": "steps", "save_steps": 3, "save_total_limit": 2, "load_best_model_at_end": True}
    saving |= {"lr_scheduler_type": "reduce_lr_on_plateau", "lr_scheduler_kwargs": {"patience": 0, "threshold": 1.0}}
settings = TrainingArguments(**training_arguments(given) | saving, eval_strategy="steps", eval_steps=3)
trainer = Trainer(model=model, args=settings, train_dataset=texts(40), eval_dataset=texts(4))
if given.search:
    trainer.hyperparameter_search()
if given.retry:
    trainer.compute_metrics = lambda _: 1 / 0
    with contextlib.suppress(ZeroDivisionError):
        trainer.train()
    trainer.compute_metrics = None
os.makedirs(settings.output_dir, exist_ok=True)  # The Trainer does that only on rank 0.
last = get_last_checkpoint(settings.output_dir) if given.resume else None
result = trainer.train(last)
save(given, model, result.training_loss)
