"""transformers' Trainer on a streaming dataset whose last batch is short. --shuffle adds a shuffle buffer."""

import sys

from common import arguments, gpt2, save, training_arguments
from loops import streamed
from transformers import Trainer, TrainingArguments, set_seed

data = streamed(37).with_format("torch")
if "--shuffle" in sys.argv:
    sys.argv.remove("--shuffle")
    data = data.shuffle(seed=1, buffer_size=6)
given = arguments()
set_seed(0)
model = gpt2()
Trainer(model, TrainingArguments(**training_arguments(given)), train_dataset=data).train()
save(given, model)
