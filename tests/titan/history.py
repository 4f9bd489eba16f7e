"""A torchtitan job of support/histories.py. The test supplies its recipe, observers and a stand-in for a CUDA graph."""

import os
import sys
from unittest import mock

import preload  # noqa: F401
import recipes
from torchtitan import train
from torchtitan.trainer import Trainer

from holdfast.runtime.protect.loop import ProtectedLoop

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
    while waits:
        assert list(waits.pop()._state.gradients.stepped().values()) == [True], "used gradients would be snapshotted"


def observed_close(trainer, close=Trainer.close):
    history.finish(getattr(weight, "_local_tensor", weight) for weight in trainer.engine.model_parts[0].parameters())
    close(trainer)


def with_replayed_update(trainer, *given, create=Trainer.__init__, **named):
    """The mock GPUs have no graphs. Like a replay, this update calls none of the optimizer's hooks."""
    create(trainer, *given, **named)
    optim = trainer.engine.optim
    (optimizer,) = optim.optimizers

    def replay(loss):
        assert bool(waits) == bool(settings.holdfast), "the update has not waited for the snapshot"
        with mock.patch.multiple(optimizer, _optimizer_step_pre_hooks={}, _optimizer_step_post_hooks={}):
            return optim._update(loss)

    optim.config.enable_cuda_graph = True
    optim._run_update = replay


def observed_wait(loop, *_, wait=ProtectedLoop.wait_for_copy):
    wait(loop)
    waits.append(loop)


waits = []
ProtectedLoop.wait_for_copy = observed_wait
Trainer.__init__ = with_replayed_update
recipes.history = recipe
Trainer.train_step = observed_step
Trainer.close = observed_close
sys.argv[1:] = ["--module", "recipes", "--config", "history", "--output-dir", settings.out]
train.main()
