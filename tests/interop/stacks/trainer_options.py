"""transformers' Trainer with common options that change its loop. An epoch has 4 steps, the last with one batch."""

import torch
from common import arguments, gpt2, save, texts, training_arguments
from transformers import EarlyStoppingCallback, Trainer, TrainingArguments

torch.multiprocessing.set_start_method("fork", force=True)  # Loader workers use this script's objects.

given = arguments()
torch.manual_seed(0)
model, options = gpt2(), training_arguments(given)
options |= {"gradient_accumulation_steps": 3, "gradient_checkpointing": True, "neftune_noise_alpha": 5.0}
options |= {"train_sampling_strategy": "group_by_length", "dataloader_num_workers": 1}
options |= {"dataloader_persistent_workers": True, "eval_strategy": "epoch", "eval_delay": 2, "eval_on_start": True}
options |= {"save_strategy": "epoch", "save_only_model": True, "save_total_limit": 1, "load_best_model_at_end": True}
stopping = EarlyStoppingCallback(early_stopping_patience=2, early_stopping_threshold=10.0)
settings = TrainingArguments(**options)
trainer = Trainer(model=model, args=settings, train_dataset=texts(40), eval_dataset=texts(4), callbacks=[stopping])
result = trainer.train()
save(given, model, result.global_step, result.training_loss)
