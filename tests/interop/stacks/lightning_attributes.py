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

    def training_step(self, batch):
        self.calls += 1
        loss = super().training_step(batch) * (1 + self.calls % 3)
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
    max_epochs=3, enable_checkpointing=False, callbacks=[average, Damping()], **trainer_arguments()
)
trainer.fit(module, *loaders)
save(given, module, module.means, [weight.tolist() for weight in average.weights.values()])
