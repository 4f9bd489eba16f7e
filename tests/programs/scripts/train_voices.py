"""Trains F5-TTS's model with its own Trainer, which keeps a moving average on rank 0."""

import torch
from accelerate.utils import set_seed
from f5_tts.model import CFM, DiT, Trainer
from f5_tts.model.dataset import CustomDataset

CHANNELS = 8

set_seed(0)
clips = [
    {"audio_path": "", "text": f"number {n}", "duration": 1.0, "mel_spec": torch.randn(CHANNELS, 24 + n).tolist()}
    for n in range(32)
]
transformer = DiT(dim=32, depth=1, heads=2, dim_head=8, mel_dim=CHANNELS, text_dim=8)
trainer = Trainer(
    CFM(transformer, mel_spec_kwargs={"n_mel_channels": CHANNELS}),
    epochs=12,
    learning_rate=0.001,
    num_warmup_updates=4,
    save_per_updates=8,
    keep_last_n_checkpoints=2,
    checkpoint_path="out",
    batch_size_per_gpu=2,
    logger=None,
    accelerate_kwargs={"cpu": True},
    ema_kwargs={"update_after_step": 2, "update_every": 1},
)
trainer.train(CustomDataset(clips, preprocessed_mel=True), num_workers=1)
