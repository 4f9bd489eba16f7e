"""Snapshots of FSDP2 and HSDP ranks restore bit-identically to the gathered state on any other number of ranks."""

from __future__ import annotations

from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]

from holdfast.runtime.testing.ranks import run_ranks  # noqa: E402

from support import warm  # noqa: E402
from support.keeping import save  # noqa: E402
from support.protected import Host  # noqa: E402

SCRIPT = ROOT / "tests" / "support" / "scripts" / "sharded.py"


ALL = [[0, 1, 2, 3]] * 4


@pytest.mark.parametrize(
    ("mesh", "peers", "others"),
    [
        ([4], [[0], [1], [2], [3]], {4: [4], 2: [2], 3: [3], 1: []}),
        ([2, 2], [[0, 2], [1, 3], [0, 2], [1, 3]], {4: [2, 2], 3: []}),
        ([], ALL, {4: [], 3: [3]}),
    ],
    ids=["FSDP2", "HSDP", "DDP"],
)
def test_four_ranks_state_is_the_gathered_one_on_any_number_of_ranks(
    host: Host, tmp_path: Path, mesh: list[int], peers: list[list[int]], others: dict[int, list[int]]
) -> None:
    kept = run_ranks(f"{SCRIPT}:train", 4, {"mesh": mesh, "smp": host.smp}, popen=warm.Popen)
    assert [rank["peers"] for rank in kept] == peers
    expected = kept[0]["state"]
    assert all(rank["state"] == expected for rank in kept)
    assert len(expected) == 8 + 6 * 3 + 1
    save(host.smp, 3, 4, tmp_path)
    for world_size, other in others.items():
        arguments = {"mesh": other, "smp": host.smp, "folder": str(tmp_path)}
        for found in run_ranks(f"{SCRIPT}:restore", world_size, arguments, popen=warm.Popen):
            assert found == [{"state": expected, "rungs": [rung], "step": 3} for rung in ("snapshot", "disk")]
