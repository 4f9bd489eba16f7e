"""A state that is too large to copy is written from its snapshots, while the ranks train and recover."""

from pathlib import Path

import numpy as np

from holdfast.benchmarks.testing import large_state
from holdfast.ckpt.saver.step_selection import committed_steps
from holdfast.ckpt.universal.open import open_checkpoint
from holdfast.ckpt.universal.read import Reader

from support import jobs


def test_every_checkpoint_has_the_weights_of_its_own_step(tmp_path):
    script = ["--gigabytes", "0.032", "--step-seconds", "0.02", "--steps", "30", "--step-log", "steps"]
    options = ("--checkpoint-dir", "saved", "--checkpoint-every", "8")
    ended = jobs.job(tmp_path, 2, Path(large_state.__file__), *script, options=options, faults=["rank=1,step=10"])
    assert ended.code == 0, ended.err
    assert "could not save" not in ended.err
    saved = committed_steps(tmp_path / "saved")
    assert min(saved) < max(saved) == 30
    for step, path in saved.items():
        with Reader(open_checkpoint(path)) as reader:
            weights = [np.frombuffer(reader.read(*key), "f") for key in reader.checkpoint.states if key[1] == "weight"]
        assert [(w.min() - step, w.max() - step) for w in weights] == [(0, 0), (0, 0), (1, 1), (1, 1)]
