"""A short fit, then a longer one of a new trainer or of the same one."""

import importlib

import torch
from autoencoder import module_and_loaders, trainer_arguments
from common import arguments, save

given = arguments("--same-trainer", "--old-package", "--tune")
lightning = importlib.import_module("pytorch_lightning" if given.old_package else "lightning.pytorch")
lightning.seed_everything(0)
module, loaders = module_and_loaders(lightning.LightningModule)
trainer = lightning.Trainer(max_epochs=1, **trainer_arguments())
if given.tune:
    lightning.tuner.Tuner(trainer).lr_find(module, *loaders, num_training=30, early_stop_threshold=None)
trainer.fit(module, *loaders)
results = [module.lr, trainer.global_step, trainer.callback_metrics["loss"].item(), torch.rand(1).item()]
results += trainer.validate(module, loaders[1], verbose=False)
trainer.save_checkpoint("first.ckpt")

if given.same_trainer:
    trainer.fit_loop.max_epochs = 4
else:
    trainer = lightning.Trainer(max_steps=given.steps, **trainer_arguments())
trainer.fit(module, *loaders)
save(given, module, *results, trainer.global_step, trainer.callback_metrics["loss"].item())
