"""sentence-transformers has no command, so a script calls its trainer."""

from programs import inputs
from programs.program import SCRIPTS, TORCH, Program, torchrun


def prepare() -> None:
    inputs.language_model("BertModel")
    inputs.sums("anchor", "positive")


PROGRAM = Program(
    title="sentence-transformers",
    job="its trainer, with evaluation and batches without duplicates",
    requirements=("sentence-transformers[train]==6.3.0", *TORCH),
    prepare=prepare,
    command=torchrun(SCRIPTS / "train_embeddings.py"),
    weights=inputs.TRAINER_WEIGHTS,
    saved_step=8,
    kill_step=14,
)
