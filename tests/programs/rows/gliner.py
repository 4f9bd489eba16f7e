"""GLiNER's subclass of transformers' trainer. Its wheel has no training command, so a script calls `train_model()`."""

from programs import inputs
from programs.program import FORKED_WORKERS, SCRIPTS, TORCH, Program, torchrun


def prepare() -> None:
    inputs.language_model("BertModel")
    entities = [[[2, 2, f"cube {number % 5}"], [4, 4, "term"]] for number in range(len(inputs.SUMS))]
    texts = [question.split() for question, _ in inputs.SUMS]
    inputs.write(
        "train.json", [{"tokenized_text": text, "ner": ner} for text, ner in zip(texts, entities, strict=True)]
    )


PROGRAM = Program(
    title="GLiNER",
    job="`train_model()` with a loader worker",
    requirements=("gliner[training]==0.2.29", *TORCH),
    prepare=prepare,
    command=torchrun(SCRIPTS / "train_entities.py"),
    variables=FORKED_WORKERS | {"PYTHONHASHSEED": "0"},  # It orders its labels with a set.
    weights=("**/pytorch_model.bin", "**/optimizer.pt"),
    saved_step=8,
    kill_step=14,
)
