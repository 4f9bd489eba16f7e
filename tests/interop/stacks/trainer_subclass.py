"""A subclass of transformers' Trainer with its own loader, loss and counters. It is killed in two evaluations."""

import torch
from common import arguments, die_once, gpt2, save, texts, training_arguments
from torch.utils.data import DataLoader, DistributedSampler
from transformers import Trainer, TrainerCallback, TrainingArguments

SCALE = 1


class Penalty(torch.nn.Module):
    strength = 0.0


class Ramp(TrainerCallback):
    def __init__(self):
        self.done = False
        self.epochs = []

    def on_epoch_begin(self, args, state, control, **_):
        self.epochs.append(state.global_step)

    def on_step_end(self, args, state, control, **_):
        if state.global_step >= 2 and not self.done:
            trainer.penalty.strength += 0.1
            args.max_grad_norm /= 2
            self.done = True

    def on_prediction_step(self, args, state, control, **_):
        if state.global_step in (10, 12):
            die_once(given, state.global_step)


class EndNoise(TrainerCallback):
    """No snapshot has the effects of the first flag. All have those of the second."""

    ended = False
    shrunk = False
    steps = 0

    def on_step_end(self, args, state, control, model, **_):
        global SCALE
        self.steps += 1
        if state.global_step >= 3 and not self.ended:
            noise.remove()
            SCALE *= 2
            model.config.initializer_range += 1
            self.ended = True
        if not self.shrunk and state.global_step >= 3:
            self.shrunk = True
            next(model.parameters()).data.mul_(0.5)


class Damping(TrainerCallback):
    """The last callback. When it removes itself, the Trainer skips the one behind it."""

    def on_pre_optimizer_step(self, args, state, control, model, **_):
        next(model.parameters()).grad.mul_(0.25)

    def on_step_end(self, args, state, control, **_):
        if state.global_step == 7:
            trainer.remove_callback(self)


class BatchSamplerShard(torch.utils.data.BatchSampler):
    """Named like Accelerate's, as ms-swift's is."""


class Loader(DataLoader):
    def set_epoch(self, epoch):
        self.batch_sampler.sampler.set_epoch(epoch)

    def __iter__(self):
        yield from super().__iter__()


def rolled(rows):
    shift = int(torch.randint(8, ()))
    return {name: batch.roll(shift, 1) for name, batch in torch.utils.data.default_collate(rows).items()}


class Subclass(Trainer):
    epoch = 0
    mean = 0.0
    hooked = False

    def get_train_dataloader(self):
        batches = BatchSamplerShard(DistributedSampler(self.train_dataset), 2, drop_last=False)
        # The default start method would run this script again in the worker.
        workers = {"num_workers": 1, "persistent_workers": True, "multiprocessing_context": "fork"}
        return Loader(self.train_dataset, batch_sampler=batches, collate_fn=rolled, **workers)

    def compute_loss(self, model, inputs, return_outputs=False, **_):
        if self.state.global_step >= 3 and not self.hooked:
            self.hooked = True
            self.hook = self.model.lm_head.register_forward_hook(lambda module, inputs, output: output / 2)
        outputs = model(**inputs)
        self.epoch += 0.1
        self.mean = 0.9 * self.mean + outputs.loss.detach()
        loss = outputs.loss / self.mean + self.penalty.strength * self.epoch * outputs.logits.square().mean()
        loss = loss + SCALE * self.model.config.initializer_range * outputs.logits.mean()
        return (loss, outputs) if return_outputs else loss


given = arguments()
torch.manual_seed(0)
settings = TrainingArguments(**training_arguments(given), eval_strategy="epoch")
ramp = Ramp()
trainer = Subclass(gpt2(), settings, train_dataset=texts(40), eval_dataset=texts(4), callbacks=[ramp])
trainer.penalty = Penalty()
noise = trainer.model.lm_head.register_forward_hook(lambda module, inputs, output: output + torch.randn_like(output))
trainer.add_callback(EndNoise())
trainer.add_callback(Damping())
trainer.train()
save(given, trainer.model, ramp.epochs, [entry.get("eval_loss") for entry in trainer.state.log_history])
