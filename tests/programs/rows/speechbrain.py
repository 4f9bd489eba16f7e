"""SpeechBrain's own loop. Its package has lazy modules, and its recipes subclass `Brain`."""

from programs.program import SCRIPTS, TORCH, Edit, Program, torchrun

LOOP = "speechbrain/core.py"
EPOCHS = """\
import holdfast
self.run = holdfast.protect(self.modules, self.optimizer, self.scaler)
for epoch in (done + 1 for done in self.run.epochs(epoch_counter.limit)):"""
BATCHES = """\
for _, batch in self.run.batches(train_set):
    self.step = self.run.batch"""

PROGRAM = Program(
    title="SpeechBrain",
    job="`Brain.fit()` with validation",
    requirements=("speechbrain==1.1.2", *TORCH),
    prepare=lambda: None,
    command=torchrun(SCRIPTS / "train_keywords.py"),
    edits=(
        Edit(LOOP, "for epoch in epoch_counter:", EPOCHS, replaces=True),
        Edit(LOOP, "for batch in t:", BATCHES, replaces=True),
    ),
    weights=("*.pt",),
    kill_step=20,
)
