"""ms-swift's command, which names its output folder after the clock."""

from programs import inputs
from programs.program import TORCH, Program, options

MODEL = options(model="model", model_type="llama", template="default", torch_dtype="float32", check_model=False)
SFT = ("swift", "sft", *MODEL, *options(dataset="data/train.jsonl", fp16=False, **inputs.TRAINING))


def prepare() -> None:
    inputs.language_model()
    inputs.sums("query", "response")


PROGRAM = Program(
    title="ms-swift",
    job="`swift sft` with LoRA",
    requirements=("ms-swift==4.6.0", *TORCH),
    prepare=prepare,
    command=(*SFT, "--ddp_backend", "gloo"),
    variables={"USE_HF": "1", "NPROC_PER_NODE": "2"},
    weights=inputs.TRAINER_WEIGHTS,
    saved_step=8,
    kill_step=14,
)
