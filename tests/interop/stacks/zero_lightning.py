"""Lightning's Trainer with its DeepSpeedStrategy, which is made to accept CPUs."""

import deepspeed as library
import lightning
from autoencoder import module_and_loaders, trainer_arguments
from lightning.pytorch.accelerators import CPUAccelerator
from lightning.pytorch.strategies import deepspeed
from zero_common import arguments, save

deepspeed.CUDAAccelerator = CPUAccelerator
deepspeed._validate_device_index_selection = lambda devices: None
initialize = library.initialize
library.initialize = lambda args, **options: initialize(**options)  # `args` has the index of the GPU.
given = arguments()
lightning.seed_everything(0)
module, loaders = module_and_loaders(lightning.LightningModule)
strategy = deepspeed.DeepSpeedStrategy(stage=given.stage, process_group_backend="gloo", logging_batch_size_per_gpu=4)
trainer = lightning.Trainer(max_steps=given.steps, strategy=strategy, enable_checkpointing=False, **trainer_arguments())
trainer.fit(module, *loaders)
save(given, trainer.strategy.model, trainer.global_step, trainer.callback_metrics["loss"].item())
