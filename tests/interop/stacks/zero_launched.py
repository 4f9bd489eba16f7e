"""transformers' Trainer, which learns of DeepSpeed from `accelerate launch` or is started by `deepspeed`."""

import os
import sys

from common import gpt2, texts, training_arguments
from transformers import Trainer, TrainingArguments, set_seed
from zero_common import arguments, config, save

by_deepspeed = "CROSS_RANK" in os.environ
if by_deepspeed:
    assert sys.argv.pop(1) == f"--local_rank={os.environ['LOCAL_RANK']}"
given = arguments()
options = {**training_arguments(given), "use_cpu": False, "optim": "adamw_torch"}
options = TrainingArguments(**options, deepspeed=config(given) if by_deepspeed else None)
set_seed(0)
trainer = Trainer(model=gpt2(), args=options, train_dataset=texts(40))
result = trainer.train()
assert (trainer.deepspeed.dp_world_size, trainer.deepspeed.zero_optimization_stage()) == (2, 2)
save(given, trainer.deepspeed, result.training_loss)
