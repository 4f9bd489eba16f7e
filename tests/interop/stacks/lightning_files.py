"""Lightning's Trainer with a CSV log and checkpoints. The first checkpoint stays the best one."""

import csv
from pathlib import Path

import lightning
from autoencoder import module_and_loaders, trainer_arguments
from common import arguments, save, wait_for_standbys
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger


class Count(lightning.Callback):
    batches = 0

    def on_train_batch_end(self, trainer, module, *_):
        self.batches += 1
        module.log("batches", float(self.batches))
        if trainer.global_step == 4:  # standbys start after three committed steps
            wait_for_standbys()


given = arguments("--named", "--idle-first")
lightning.seed_everything(0)
module, loaders = module_and_loaders(lightning.LightningModule)
if given.idle_first:
    lightning.Trainer(max_epochs=0, **trainer_arguments()).fit(module, *loaders)
logger = CSVLogger("logs", version="run" if given.named else None, flush_logs_every_n_steps=1)
kept = ModelCheckpoint(monitor="batches", save_last=True, every_n_train_steps=4, save_top_k=2)
settings = trainer_arguments() | {"logger": logger, "log_every_n_steps": 1, "max_steps": given.steps}
trainer = lightning.Trainer(callbacks=[Count(), kept], **settings)
trainer.fit(module, *loaders)
logged = {row["step"] for file in Path("logs").rglob("*.csv") for row in csv.DictReader(file.read_text().splitlines())}
files = sorted(map(str, Path("logs").rglob("*.ckpt")))
save(given, module, Path(kept.best_model_path).name, float(kept.best_model_score), files, sorted(logged))
