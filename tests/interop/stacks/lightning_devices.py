"""Lightning's Trainer with two devices, in a script that expects no launcher."""

import os

import lightning
from autoencoder import module_and_loaders
from common import arguments, save

given = arguments("--spawn")
lightning.seed_everything(0)
module, loaders = module_and_loaders(lightning.LightningModule)
quiet = {"logger": False, "enable_progress_bar": False, "enable_checkpointing": False}
strategy = "ddp_spawn" if given.spawn else "auto"
trainer = lightning.Trainer(max_steps=given.steps, accelerator="cpu", devices=2, strategy=strategy, **quiet)
trainer.fit(module, *loaders)
os.environ["RANK"] = str(trainer.global_rank)  # for save(); Lightning's own launcher does not set it
save(given, module, trainer.global_step, trainer.world_size)
