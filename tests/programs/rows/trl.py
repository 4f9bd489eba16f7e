"""TRL's command, which calls torchrun as a function."""

from programs import inputs
from programs.program import TORCH, Program, options

SFT = ("trl", "sft", *options(model_name_or_path="model", dataset_name="data", use_peft=True, **inputs.TRAINING))


def prepare() -> None:
    inputs.language_model()
    inputs.sums("prompt", "completion")


PROGRAM = Program(
    title="TRL",
    job="`trl sft` with LoRA",
    requirements=("trl==1.20.0", "transformers==5.27.1", "peft==0.22.0", *TORCH),
    prepare=prepare,
    command=(*SFT, "--nproc_per_node", "2"),
    weights=inputs.TRAINER_WEIGHTS,
    saved_step=8,
    kill_step=14,
)
