"""transformers' Trainer on a tiny GPT-2, with dropout, shuffling, accumulation and evaluation."""

import torch
from common import arguments, gpt2, save, texts, training_arguments
from transformers import Trainer, TrainingArguments

given = arguments()
torch.manual_seed(0)
model = gpt2()
settings = TrainingArguments(**training_arguments(given), eval_strategy="steps", eval_steps=3)
result = Trainer(model=model, args=settings, train_dataset=texts(40), eval_dataset=texts(4)).train()
save(given, model, result.training_loss)
