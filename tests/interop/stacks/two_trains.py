"""A short training that keeps its best checkpoint, then a longer one of the same trainer, or of another model."""

import importlib
import os
from pathlib import Path

import torch
from common import arguments, gpt2, save, texts, training_arguments, wait_for_standbys
from transformers import Trainer, TrainerCallback, TrainingArguments


class Tracker(TrainerCallback):
    """Stands for an experiment tracker, which starts a run when training begins."""

    def on_train_begin(self, args, state, control, **_):
        with open("runs.txt", "a") as file:
            os.write(file.fileno(), b"run\n")  # A repeated setup's file.write() is undone.

    def on_step_end(self, args, state, control, **_):
        if state.global_step == 8:
            wait_for_standbys()
            if state.is_world_process_zero:
                print("runs so far:", len(Path("runs.txt").read_text().split()))


given = arguments("--other-model", "--explicit")
train = Trainer.train
if given.explicit and not given.plain:
    train = importlib.import_module("holdfast.transformers").train
torch.manual_seed(0)
model = gpt2()
best = {"load_best_model_at_end": True, "greater_is_better": True, "save_strategy": "steps", "save_total_limit": 1}
settings = training_arguments(given) | best | {"max_steps": 7, "eval_strategy": "steps", "eval_steps": 3}
trainer = Trainer(model, TrainingArguments(**settings, save_steps=3), train_dataset=texts(40), eval_dataset=texts(4))
trainer.add_callback(Tracker())
first = train(trainer)
results = [first.global_step, first.training_loss, first.metrics["train_loss"], trainer.state.best_model_checkpoint]
results += [len(trainer.state.log_history), trainer.evaluate()["eval_loss"], torch.rand(1).item()]
results.append(float(trainer.predict(texts(4)).predictions.sum()))
trainer.save_model("first")

if given.other_model:
    model = gpt2()
    trainer = Trainer(model, TrainingArguments(**training_arguments(given)), train_dataset=texts(24))
trainer.args.max_steps = given.steps
save(given, model, *results, train(trainer).training_loss)
