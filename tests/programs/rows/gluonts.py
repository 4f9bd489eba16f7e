"""GluonTS's estimator on Lightning. Its loader is a plain iterable, which cuts the epochs from one endless stream."""

import math

from programs import inputs
from programs.program import SCRIPTS, TORCH, Program, torchrun


def prepare() -> None:
    series = [[math.sin(hour / period) + period for hour in range(96)] for period in range(1, 8)]
    inputs.write("series.json", *({"start": "2020-01-01 00:00", "target": target} for target in series))


PROGRAM = Program(
    title="GluonTS",
    job="`DeepAREstimator.train()`",
    requirements=("gluonts[torch]==0.17.0", *TORCH),
    prepare=prepare,
    command=torchrun(SCRIPTS / "train_forecaster.py", ranks=1),
    weights=("**/*.ckpt", "*.pt"),
    ranks=1,
    saved_step=20,
    kill_step=50,
    true_warnings=("a recovery reads the data of this IterableSlice again",),
)
