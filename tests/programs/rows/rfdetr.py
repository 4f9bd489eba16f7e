"""RF-DETR's `train()`, which runs Lightning with callbacks for a moving average and for COCO's metrics."""

from programs import inputs
from programs.program import FORKED_WORKERS, SCRIPTS, TORCHVISION, Program, torchrun


def prepare() -> None:
    for split, count in (("train", 20), ("valid", 4), ("test", 4)):
        coco = {"images": [], "annotations": [], "categories": [{"id": 1, "name": "square", "supercategory": "shape"}]}
        for number, (file, left, top, side) in enumerate(inputs.squares(f"data/{split}", count), 1):
            size = dict.fromkeys(("width", "height"), inputs.IMAGE_SIZE)
            box = {"bbox": [left, top, side, side], "area": side**2, "iscrowd": 0}
            coco["images"].append({"id": number, "file_name": file, **size})
            coco["annotations"].append({"id": number, "image_id": number, "category_id": 1, **box})
        inputs.write(f"data/{split}/_annotations.coco.json", coco)


PROGRAM = Program(
    title="RF-DETR",
    job="`RFDETRNano.train()` with a moving average",
    requirements=("rfdetr[train]==1.11.2", *TORCHVISION),
    prepare=prepare,
    command=torchrun(SCRIPTS / "train_detector.py"),
    variables=FORKED_WORKERS,
    weights=("*.ckpt", "*.pth"),
    saved_step=5,
    kill_step=8,
)
