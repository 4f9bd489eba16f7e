"""A transformers job of support/histories.py, which resumes from its newest own checkpoint."""

import os

import torch
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments
from transformers.trainer_callback import ExportableState
from transformers.trainer_utils import get_last_checkpoint

from support import history_script as history
from support.history_script import settings


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.net = history.network()

    def forward(self, x, labels):
        return {"loss": (self.net(x) - labels).square().mean()}


class Counter(TrainerCallback, ExportableState):
    def __init__(self):
        self.count = 0

    def state(self):
        return {"args": {}, "attributes": {"count": self.count}}

    def on_step_begin(self, args, state, control, **_):
        history.step_begins(state.global_step + 1)

    def on_optimizer_step(self, args, state, control, optimizer, **_):
        self.count += 1
        history.record(state.global_step + 1, optimizer.param_groups[0]["lr"], count=self.count)


class Budget(TrainerCallback):
    """Each launch may train a few steps. A count that was restored would end the next launch after one."""

    def __init__(self):
        self.steps = 0
        self.is_spent = False

    def on_step_end(self, args, state, control, **_):
        self.steps += 1
        self.is_spent |= history.should_stop(self.steps)
        control.should_training_stop |= self.is_spent


arguments = TrainingArguments(
    settings.out,
    num_train_epochs=settings.steps // 4,
    learning_rate=settings.rate,
    per_device_train_batch_size=history.BATCH,
    eval_strategy="epoch",
    metric_for_best_model="loss",
    save_steps=1,
    save_total_limit=2,
    restore_callback_states_from_checkpoint=True,
    use_cpu=True,
    disable_tqdm=True,
)
data = [{"x": row, "labels": row.sin()} for row in history.rows()]
callbacks = [*[EarlyStoppingCallback(99)] * settings.more_callbacks, Counter(), Budget()]
trainer = Trainer(Model(), arguments, train_dataset=data, eval_dataset=data[:4], callbacks=callbacks)
own = os.path.isdir(settings.source) and get_last_checkpoint(settings.source)
if settings.holdfast and (settings.frozen or settings.more_callbacks):  # The Trainer cannot load it then.
    own = None
if settings.holdfast and settings.rate != 0.01:  # Loading it would put the old rate back, as it does under torchrun.
    own = None
trainer.train(resume_from_checkpoint=own or None)
history.finish(trainer.model.parameters())
