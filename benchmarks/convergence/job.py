"""The training script of the real six-rank job that the simulator is compared with.

    holdfast run --nproc-per-node 6 job.py --settings JSON --seed N [--rebuild best] [--turns]

Rank 0 appends one JSON line per step. A redone step appears again, and its last line is the valid one. With
--turns, a benchmark releases the steps (harness/lockstep.py).
"""

import argparse
import json

import torch

from holdfast.benchmarks.convergence.settings import SPLIT, STAGES, Settings, trainer_arguments
from holdfast.benchmarks.harness.lockstep import Gate
from holdfast.benchmarks.harness.logged import log_step
from holdfast.runtime import NeighbourOptions, Trainer


def main() -> None:
    """Train to the last iteration."""
    parser = argparse.ArgumentParser(description="Train the six stages of the convergence benchmark.")
    parser.add_argument("--settings", type=json.loads, default={})
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--turns", action="store_true")
    parser.add_argument("--rebuild", choices=("best", "average"), default="average")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    settings = Settings(**arguments.settings)
    options = NeighbourOptions(rebuild=arguments.rebuild)
    trainer = Trainer(**trainer_arguments(settings, arguments.seed), stages=STAGES, split=SPLIT, neighbours=options)
    gate = None
    for step in trainer.steps(until=settings.iterations):
        if arguments.turns:
            gate = gate or Gate(trainer.rank)  # A standby has its rank only now.
            if not gate.wait(step.number - 1, None):
                break
        result = step.run()
        if trainer.rank == 0 and not arguments.turns:
            log_step(0, result.step, loss=result.loss, s=result.seconds)


if __name__ == "__main__":
    main()
