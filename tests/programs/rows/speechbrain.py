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
STATISTICS = "get_extra_state, set_extra_state = _statistics_dict, _load_statistics_dict"
"""InputNormalization keeps them in plain attributes. Without this line, Holdfast names them."""

PROGRAM = Program(
    title="SpeechBrain",
    job="`Brain.fit()` with validation",
    requirements=("speechbrain==1.1.2", *TORCH),
    prepare=lambda: None,
    command=torchrun(SCRIPTS / "train_keywords.py"),
    edits=(
        Edit(LOOP, "for epoch in epoch_counter:", EPOCHS, replaces=True),
        Edit(LOOP, "for batch in t:", BATCHES, replaces=True),
        Edit("speechbrain/processing/features.py", 'def to(self, device):\n        """Puts the needed', STATISTICS),
    ),
    weights=("*.pt",),
    saved_step=8,
    kill_step=20,
    known_faults=(r".*valid_set._speechbrain_iterator",),  # The validation builds these values again.
)
