"""TRL's supervised fine-tuning, or its preference training against a reference model, on a tiny GPT-2."""

import copy

import torch
from common import arguments, gpt2, save, sentences, tokenizer, training_arguments
from datasets import Dataset
from trl import DPOConfig, DPOTrainer, SFTConfig, SFTTrainer

given = arguments("--dpo")
torch.manual_seed(0)
model, settings = gpt2(), training_arguments(given) | {"bf16": False, "max_length": 16}
if given.dpo:
    answers = {name: [f" {one}" for one in sentences(40, seed)] for seed, name in enumerate(("chosen", "rejected"))}
    data = Dataset.from_dict({"prompt": sentences(40), **answers})
    reference = copy.deepcopy(model)
    trainer = DPOTrainer(model, reference, DPOConfig(**settings), train_dataset=data, processing_class=tokenizer())
else:
    data = Dataset.from_dict({"text": sentences(40)})
    trainer = SFTTrainer(model, SFTConfig(**settings), train_dataset=data, processing_class=tokenizer())
loss = trainer.train().training_loss
save(given, model, [loss, *(entry["mean_token_accuracy"] for entry in trainer.state.log_history if "loss" in entry)])
