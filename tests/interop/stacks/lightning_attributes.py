"""A LightningModule and a callback with state in plain attributes. The job is killed in two validations."""

import lightning
import torch
from autoencoder import module_and_loaders, trainer_arguments
from common import arguments, die_once, save

given = arguments()
lightning.seed_everything(0)
module, loaders = module_and_loaders(lightning.LightningModule)


class Counting(type(module)):
    def __init__(self):
        super().__init__()
        self.calls = 0
        self.outputs = []
        self.means = []
        self.hooked = False
        self.halved = False
        self.doubles = False

    def training_step(self, batch):
        self.calls += 1
        if self.global_step >= 2 and not self.hooked:
            next(self.parameters()).register_hook(torch.neg)
            self.hooked = True
        if self.global_step >= 2 and not self.halved:
            self.trainer.optimizers[0].param_groups[0]["lr"] /= 2
            self.halved = True
        if self.global_step == 3:
            self.doubles = True
        loss = super().training_step(batch) * (1 + self.calls % 3) * (2 if self.doubles else 1)
        self.outputs.append(loss.detach())
        return loss

    def on_validation_batch_end(self, *_):
        if self.current_epoch:
            die_once(given, self.current_epoch)

    def on_train_epoch_end(self):
        self.means.append(torch.stack(self.outputs).mean().item())
        self.outputs.clear()


class Average(lightning.Callback):
    def on_train_start(self, trainer, module):
        self.weights = {name: weight.detach().clone() for name, weight in module.named_parameters()}

    def on_train_batch_end(self, trainer, module, *_):
        for name, weight in module.named_parameters():
            self.weights[name].lerp_(weight.detach(), 0.1)


class Damping(lightning.Callback):
    def on_before_optimizer_step(self, trainer, module, optimizer):
        next(module.parameters()).grad.mul_(0.25)
        if trainer.global_step == 2:
            trainer.callbacks.remove(self)


module = Counting()
average = Average()
trainer = lightning.Trainer(
    max_epochs=3,
    reload_dataloaders_every_n_epochs=1,
    enable_checkpointing=False,
    callbacks=[average, Damping()],
    **trainer_arguments(),
)
trainer.fit(module, *loaders)
save(given, module, module.means, [weight.tolist() for weight in average.weights.values()])
