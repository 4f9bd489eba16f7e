"""TRL's reinforcement learning on a tiny GPT-2. Each batch of generated completions serves four steps."""

import torch
from common import arguments, gpt2, save, sentences, tokenizer, training_arguments
from datasets import Dataset
from trl import GRPOConfig, GRPOTrainer, RLOOConfig, RLOOTrainer


def reward(completion_ids, **_):
    return [float(sum(one) % 7) for one in completion_ids]


given = arguments("--rloo")
torch.manual_seed(0)
model, settings = gpt2(), training_arguments(given) | {"bf16": False, "beta": 0.0, "max_completion_length": 4}
settings |= {"num_generations": 2, "steps_per_generation": 4, "num_iterations": 2}
kind, config = (RLOOTrainer, RLOOConfig) if given.rloo else (GRPOTrainer, GRPOConfig)
data = Dataset.from_dict({"prompt": sentences(16)})
trainer = kind(model, reward, config(**settings), train_dataset=data, processing_class=tokenizer())
save(given, model, trainer.train().training_loss)
