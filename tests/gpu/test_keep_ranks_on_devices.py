"""--keep-ranks with a backend whose aborted collectives end without an error, and leave garbage."""

import pytest

from support.protect_jobs import assert_only_lost_ranks_were_replaced, different, run

pytestmark = pytest.mark.usefixtures("sim")


@pytest.mark.slow("two jobs, one of them with kills")
@pytest.mark.parametrize("kind", [(), pytest.param(("--sharded",), marks=pytest.mark.long)])
def test_no_result_of_an_aborted_collective_reaches_the_state(tmp_path, kind):
    job = {"script": "guarded.py", "arguments": ("--steps", "12", "--device", "sim", "--backend", "simccl", *kind)}
    faults = "rank=0,step=4,at=backward;rank=2,step=9,at=optimizer"
    for name in ("broken", "unbroken"):
        (tmp_path / name).mkdir()
    broken = run(tmp_path / "broken", "--keep-ranks", "--faults", faults, **job)
    assert_only_lost_ranks_were_replaced(broken, 2)
    assert all(one["exact"] for one in broken.of("recovery"))
    assert different(run(tmp_path / "unbroken", **job).states, broken.states) == []
