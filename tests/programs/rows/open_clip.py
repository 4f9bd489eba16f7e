"""OpenCLIP's own loop, with its own `--resume latest`. On CPUs it has one rank."""

from pathlib import Path

from programs import inputs
from programs.program import FORKED_WORKERS, TORCHVISION, Edit, Program, torchrun

EPOCHS = """\
import holdfast
args.run = holdfast.protect(model, optimizer)
for epoch in args.run.epochs(args.epochs):"""
BATCHES = """\
for _, batch in args.run.batches(dataloader):
    i = args.run.batch"""
ARGUMENTS = """--model local-dir:model --train-data train.csv --val-data val.csv --dataset-type csv --device cpu
    --precision fp32 --batch-size 4 --workers 1 --epochs 10 --warmup 4 --logs out --name clip --resume latest"""


def prepare() -> None:
    for split, count in (("train", 32), ("val", 4)):
        rows = [f"{split}/{file}\ta square of {side}\n" for file, _, _, side in inputs.squares(split, count)]
        Path(f"{split}.csv").write_text("".join(["filepath\ttitle\n", *rows]))
    vision = {"image_size": 32, "layers": 1, "width": 16, "head_width": 8, "patch_size": 8, "patch_dropout": 0.25}
    text = {"context_length": 8, "width": 8, "heads": 2, "layers": 1}
    model = {"embed_dim": 8, "vision_cfg": vision, "text_cfg": text}
    inputs.write("model/open_clip_config.json", {"model_cfg": model})


PROGRAM = Program(
    title="OpenCLIP",
    job="`open_clip_train.main` with a loader worker",
    requirements=("open-clip-torch[training]==3.3.0", *TORCHVISION),
    prepare=prepare,
    command=torchrun("-m", "open_clip_train.main", "--", *ARGUMENTS.split(), ranks=1),
    edits=(
        Edit("open_clip_train/main.py", "range(start_epoch, args.epochs)", EPOCHS, replaces=True),
        Edit(
            "open_clip_train/train.py",
            "for i, batch in enumerate(dataloader):\n        i_accum",
            BATCHES,
            replaces=True,
        ),
    ),
    variables=FORKED_WORKERS,
    weights=("clip/checkpoints/*.pt",),
    ranks=1,
    saved_step=8,
    kill_step=20,
)
