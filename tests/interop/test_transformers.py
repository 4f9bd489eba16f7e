"""T5, BART and ALBERT from transformers match a plain loop's losses on 1, 2 and 3 stages, and through a kill.

T5 shares its embedding among three stacks and the head, and BART among two and the head. ALBERT repeats one block.
"""

import importlib.util
import json
import sys
from pathlib import Path
from typing import Any

import pytest

from support.jobs import execute, job

SCRIPT = Path(__file__).parent / "fixtures" / "transformers_run.py"
DEADLINE_S = 400.0
"""transformers alone takes its time to import, and a replacement imports it too."""


@pytest.mark.slow("three jobs each, whose processes import transformers")
@pytest.mark.parametrize("model", ["t5", "bart", "albert"])
def test_tied_models_give_the_losses_of_a_plain_loop_in_every_layout_and_through_a_kill(model: str, lab: Any) -> None:
    if importlib.util.find_spec("transformers") is None:
        pytest.skip("transformers is not installed: make test-interop")
    alone = execute(lab.root / f"{model}-plain", [sys.executable, str(SCRIPT), model, "plain"], deadline_s=DEADLINE_S)
    assert alone.code == 0, alone.err
    expected: list[float] = json.loads(alone.out)
    told = []
    for stages in (1, 2, 3):
        kill = [f"rank={stages - 1},step=3,at=backward:1,kind=kill"]
        ended = job(lab.root / f"{model}-{stages}", stages, SCRIPT, model, faults=kill, deadline_s=DEADLINE_S)
        assert ended.code == 0, ended.err
        assert sum(ended.started().values()) == stages + 1, "one rank was replaced"
        told.append(dict(json.loads(line) for line in ended.out.splitlines()))
    assert list(told[0].values()) == pytest.approx(expected, abs=1e-6)
    assert told[1] == told[2] == told[0], "the same bits in every layout"


@pytest.mark.slow("three processes import transformers, one after the other")
def test_what_a_protected_model_leaves_on_disk_is_exported_for_from_pretrained(lab: Any) -> None:
    if importlib.util.find_spec("transformers") is None:
        pytest.skip("transformers is not installed: make test-interop")
    root, script = lab.root / "protected", SCRIPT.with_name("protected_gpt2.py")
    weights, kept, model = str(root / "weights.pt"), str(root / "kept"), str(root / "model")
    trained = job(root, 2, script, "train", weights, options=("--checkpoint-dir", kept), deadline_s=DEADLINE_S)
    assert trained.code == 0, trained.err
    exported = execute(root, [sys.executable, "-m", "holdfast.launcher.cli", "ckpt", "export", kept, model])
    assert exported.code == 0, exported.err
    loaded = execute(root, [sys.executable, str(script), "load", model, weights], deadline_s=DEADLINE_S)
    assert (loaded.code, loaded.out.split()) == (0, ["GPT2LMHeadModel", "True"]), loaded.err
