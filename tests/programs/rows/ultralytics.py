"""Ultralytics' own loop. Its loader cuts the epochs from one endless iterator, and on CPUs it has one rank."""

from pathlib import Path

from programs import inputs
from programs.program import TORCHVISION, Edit, Program

LOOP = "ultralytics/engine/trainer.py"
EPOCHS = """\
import holdfast
run = holdfast.protect(self.model, self.ema.ema, self.optimizer, self.scheduler, self.scaler)
if run.memory:
    last_opt_step, self.ema.updates, self.stopper.__dict__ = run.memory["counters"]
    vars(self).update(run.memory["trainer"])
for epoch in run.epochs(self.epochs):"""
BATCHES = """\
for _, batch in run.batches(self.train_loader):
    i = run.batch
    self.tloss = run.memory["trainer"]["tloss"] if i else None"""
REMEMBER = """\
run.memory["counters"] = last_opt_step, self.ema.updates, vars(self.stopper)
run.memory["trainer"] = {name: getattr(self, name) for name in ("accumulate", "best_fitness", "fitness", "tloss")}"""
COMMAND = """yolo detect train model=yolo11n.yaml data=data/squares.yaml save_dir=out device=cpu imgsz=64 epochs=6
    batch=4 nbs=8 close_mosaic=1 save_period=2 plots=False"""


def prepare() -> None:
    for split, count in (("train", 20), ("val", 4)):
        labels = Path("data/labels", split)
        labels.mkdir(parents=True)
        for file, left, top, side in inputs.squares(f"data/images/{split}", count):
            box = [str(pixels / inputs.IMAGE_SIZE) for pixels in (left + side / 2, top + side / 2, side, side)]
            (labels / file).with_suffix(".txt").write_text(" ".join(["0", *box]))
    inputs.write("data/squares.yaml", {"train": "images/train", "val": "images/val", "names": ["square"]})


PROGRAM = Program(
    title="Ultralytics",
    job="`yolo detect train` with mosaics",
    requirements=("ultralytics==8.4.190", *TORCHVISION),
    prepare=prepare,
    command=tuple(COMMAND.split()),
    variables={"YOLO_OFFLINE": "true", "YOLO_AUTOINSTALL": "false", "YOLO_CONFIG_DIR": "home"},
    edits=(
        Edit(LOOP, "while True:", EPOCHS, replaces=True),
        Edit(LOOP, " in pbar:", BATCHES, replaces=True),
        Edit(LOOP, '("on_train_batch_end")', REMEMBER),
    ),
    weights=("weights/*.pt",),
    ranks=1,
    saved_step=5,
    kill_step=14,  # Its update waits for the snapshot of step 12. The trainer cannot resume at the end of an epoch.
    stops=True,
    true_warnings=(
        "InfiniteDataLoader cuts its epochs",
        "error: stopped instead of continuing inexactly .* samples of YOLODataset",
        "changed before the loop resumed, .*: LambdaLR",
    ),
    known_faults=("training has changed DetectionModel2.args",),  # Only its validation sets these values.
)
