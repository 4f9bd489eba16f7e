"""chemprop's command, which lets Lightning start the ranks, and ends by loading its best checkpoint."""

from pathlib import Path

from programs.program import TORCH, Program

COMMAND = """chemprop train --data-path molecules.csv --output-dir out --epochs 12 --batch-size 4 --pytorch-seed 0
    --message-hidden-dim 16 --ffn-hidden-dim 16 --dropout 0.1 --accelerator cpu --devices 2
    --aggregation sum --max-lr 0.01 --final-lr 0.001"""
"""It saves only improvements, so the model has to learn."""


def prepare() -> None:
    groups = ("O", "N", "Cl", "C(=O)O", "c1ccccc1", "S", "F")
    rows = [f"{'C' * length}{group},{length / 3 + len(group)}\n" for length in range(1, 11) for group in groups]
    Path("molecules.csv").write_text("".join(["smiles,target\n", *rows]))


PROGRAM = Program(
    title="chemprop",
    job="`chemprop train`",
    requirements=("chemprop==2.3.1", *TORCH),
    prepare=prepare,
    command=tuple(COMMAND.split()),
    weights=("**/*.ckpt", "**/best.pt"),
    saved_step=7,
    kill_step=13,
)
