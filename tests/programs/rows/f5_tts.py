"""F5-TTS's own loop, on Accelerate. Only rank 0 has the moving average."""

from programs.program import FORKED_WORKERS, SCRIPTS, TORCH, Edit, Program, torchrun

LOOP = "f5_tts/model/trainer.py"
EPOCHS = """\
import holdfast.accelerate
run = holdfast.accelerate.protect(self.accelerator, average=self.ema_model if self.is_main else None)
global_update = run.step
for epoch in run.epochs(self.epochs):"""

PROGRAM = Program(
    title="F5-TTS",
    job="its `Trainer`, with a moving average on rank 0",
    requirements=("f5-tts==1.1.22", *TORCH),
    prepare=lambda: None,
    command=torchrun(SCRIPTS / "train_voices.py"),
    edits=(
        Edit(LOOP, "range(skipped_epoch, self.epochs)", EPOCHS, replaces=True),
        Edit(LOOP, "for batch in current_dataloader", "for _, batch in run.batches(train_dataloader):", replaces=True),
    ),
    variables=FORKED_WORKERS,
    weights=("*.pt",),
    saved_step=8,
    kill_step=14,
)
