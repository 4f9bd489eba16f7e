"""The process groups that a Trainer's script creates by itself do not hold up a replacement."""

import json
from pathlib import Path

import pytest

from support import jobs
from support.gpu_jobs import events
from support.variants import long_except

SCRIPT = Path(jobs.__file__).parent / "scripts" / "own_groups.py"


@pytest.mark.parametrize("use_nccl2", long_except(["1", "0"], "1"))
def test_a_replacement_passes_the_scripts_own_groups_and_the_first_ranks_keep_torchs(use_nccl2, tmp_path):
    ended = jobs.job(tmp_path, 2, SCRIPT, faults=["rank=1,step=3"], env={"TORCH_DIST_USE_NCCL2": use_nccl2})
    assert ended.code == 0, ended.err
    assert (ended.started(), events(ended, "recovery", "exact")) == ({0: 1, 1: 2}, [True])
    seen = {path.stem: json.loads(path.read_text()) for path in tmp_path.glob("groups-*.json")}
    # A Trainer can fork its loader's workers after init_process_group(), because that leaves torch.cuda uninitialized.
    first = {"bound": [True] * 3, "uses_gpu": False}
    assert seen == {"groups-0-0": first, "groups-1-0": first, "groups-1-1": first | {"bound": [False] * 3}}
