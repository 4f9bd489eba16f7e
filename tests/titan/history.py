"""A torchtitan job of support/histories.py. Only its recipe and the observation of its steps are the test's."""

import os
import sys

import preload  # noqa: F401
import recipes
from torchtitan import train
from torchtitan.trainer import Trainer

from support import history_script as history
from support.history_script import settings


def recipe():
    os.environ["TITAN_STEPS"] = str(settings.steps)
    config = recipes.recipe()
    config.model.layers = config.model.layers[:1]
    config.optim.optimizer.optimizers[0].lr = settings.rate
    config.checkpointer.interval = 6
    config.checkpointer.keep_latest_k = 2
    if settings.out != settings.source and not settings.holdfast:
        newest = max(os.listdir(f"{settings.source}/checkpoint"), key=lambda name: int(name.partition("-")[2]))
        config.checkpointer.initial_load_path = os.path.abspath(f"{settings.source}/checkpoint/{newest}")
        config.checkpointer.initial_load_model_only = False
    return config


def observed_step(trainer, batches, step=Trainer.train_step):
    number = trainer.engine.num_completed_steps + 1
    history.step_begins(number)
    history.record(number, next(iter(trainer.engine.optim.optimizers)).param_groups[0]["lr"])
    step(trainer, batches)


def observed_close(trainer, close=Trainer.close):
    history.finish(getattr(weight, "_local_tensor", weight) for weight in trainer.engine.model_parts[0].parameters())
    close(trainer)


recipes.history = recipe
Trainer.train_step = observed_step
Trainer.close = observed_close
sys.argv[1:] = ["--module", "recipes", "--config", "history", "--output-dir", settings.out]
train.main()
