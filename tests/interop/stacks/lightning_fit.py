"""Lightning's Trainer on a small autoencoder, with dropout, shuffling, accumulation and validation."""

import lightning
from autoencoder import module_and_loaders, trainer_arguments
from common import arguments, save

given = arguments()
lightning.seed_everything(0)
module, loaders = module_and_loaders(lightning.LightningModule)
trainer = lightning.Trainer(max_steps=given.steps, **trainer_arguments())
trainer.fit(module, *loaders)
save(given, module, trainer.global_step, trainer.callback_metrics["loss"].item())
