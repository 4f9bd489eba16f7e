"""transformers' Trainer with DeepSpeed on a tiny GPT-2, with dropout, shuffling, accumulation and evaluation."""

from common import gpt2, texts, training_arguments
from transformers import Trainer, TrainingArguments, set_seed
from zero_common import arguments, config, save

given = arguments("--scheduler")
settings = {**config(given), "bf16": {"enabled": False}}
if given.scheduler:
    settings["scheduler"] = {"type": "WarmupLR", "params": {"warmup_max_lr": "auto", "warmup_num_steps": "auto"}}
options = {**training_arguments(given), "use_cpu": False, "optim": "adamw_torch", "warmup_steps": 10}
options = TrainingArguments(**options, deepspeed=settings, eval_strategy="steps", eval_steps=3)
set_seed(0)
trainer = Trainer(model=gpt2(), args=options, train_dataset=texts(40), eval_dataset=texts(4))
result = trainer.train()
assert trainer.deepspeed.dp_world_size == options.world_size > 1
save(given, trainer.deepspeed, result.training_loss, [one.get("grad_norm") for one in trainer.state.log_history])
