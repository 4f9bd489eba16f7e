"""Lightning's Trainer on a small autoencoder, with dropout, shuffling, accumulation and validation."""

import lightning
from autoencoder import module_and_loaders, trainer_arguments
from common import arguments, save
from lightning.pytorch.callbacks import ModelCheckpoint

given = arguments("--resume")
lightning.seed_everything(0)
module, loaders = module_and_loaders(lightning.LightningModule)
trainer = lightning.Trainer(max_steps=given.steps, callbacks=[ModelCheckpoint(save_last=True)], **trainer_arguments())
trainer.fit(module, *loaders, ckpt_path="last" if given.resume else None)
save(given, module, trainer.global_step, trainer.callback_metrics["loss"].item())
