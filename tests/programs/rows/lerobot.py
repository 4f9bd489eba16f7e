"""LeRobot's own loop, on Accelerate. It refuses an output folder that exists, and creates it at its first save."""

import sys
from pathlib import Path

from programs.install import copy_with_edits
from programs.program import TORCHVISION, Edit, Program, torchrun

LOOP = "lerobot/scripts/lerobot_train.py"
PROTECT = """\
import holdfast.accelerate
run = holdfast.accelerate.protect(accelerator, preprocessor)
step = run.step"""
BATCHES = "for _, batch in run.batches(dataloader, until=cfg.steps):"
UNLESS_RESTARTED = (
    'if os.path.isdir(self.output_dir or "") and not (self.resume or "HOLDFAST_RESUME" in os.environ'
    ' or os.environ.get("HOLDFAST_INCARNATION", "0") != "0"):'
)
"""A restart and a requeue see the folder, as under torchrun."""
PARSER = Edit(
    "draccus/wrappers/field_wrapper.py",
    '_arg_options["type"].__name__',
    '_arg_options["type"] = tpe if callable(tpe) else str',
    replaces=True,
)
"""draccus passes unions to argparse as types, which Python 3.14 refuses. Both jobs get this repair."""
ARGUMENTS = """--dataset.repo_id=local/reach --dataset.root=data --output_dir=out --steps=60 --save_freq=10
    --batch_size=4 --num_workers=1 --policy.type=act --policy.device=cpu --policy.push_to_hub=false
    --policy.dim_model=16 --policy.dim_feedforward=16 --policy.n_heads=2 --policy.n_encoder_layers=1
    --policy.n_vae_encoder_layers=1 --policy.chunk_size=4 --policy.n_action_steps=4"""


def prepare() -> None:
    import torch
    from lerobot.datasets.lerobot_dataset import LeRobotDataset

    copy_with_edits((PARSER,), Path(sys.prefix), Path("clone"))
    names = ("observation.state", "observation.environment_state", "action")
    features = {name: {"dtype": "float32", "shape": (2,), "names": ["x", "y"]} for name in names}
    dataset = LeRobotDataset.create("local/reach", fps=10, features=features, root="data", use_videos=False)
    for _ in range(4):
        for _ in range(24):
            dataset.add_frame({"task": "reach", **{name: torch.randn(2).numpy() for name in names}})
        dataset.save_episode()
    dataset.finalize()


PROGRAM = Program(
    title="LeRobot",
    job="`lerobot_train` with an ACT policy",
    requirements=("lerobot[training]==0.7.1", *TORCHVISION),
    prepare=prepare,
    command=torchrun("-m", "lerobot.scripts.lerobot_train", *ARGUMENTS.split()),
    edits=(
        Edit(LOOP, "cycle(dataloader)", PROTECT, replaces=True),
        Edit(LOOP, "range(step, cfg.steps)", BATCHES, replaces=True),
        Edit(LOOP, "next(dl_iter)", "", replaces=True),
        Edit("lerobot/configs/train.py", "self.output_dir.is_dir()", UNLESS_RESTARTED, replaces=True),
    ),
    weights=("checkpoints/0*/*/model.safetensors", "checkpoints/0*/*/optimizer_state.safetensors"),
    saved_step=10,
    kill_step=17,
    true_warnings=(
        "the setup (of rank . failed|has passed)",
        r".* (loses|lacks) (train_(metrics|tracker.metrics) in train\(\)(, )?)+(which.*)?$",
    ),
)
