"""Snapshots of FSDP2 and HSDP ranks restore bit-identically to the gathered state on any other number of ranks."""

from pathlib import Path

import pytest

from holdfast.benchmarks.testing.ranks import run_ranks
from holdfast.ckpt.tensors import load

from support import protect_jobs, warm
from support.keeping import save
from support.protected import Host
from support.scripts.layouts import digest

ROOT = Path(__file__).resolve().parents[2]
SCRIPT = ROOT / "tests" / "support" / "scripts" / "sharded.py"


ALL = [[0, 1, 2, 3]] * 4


@pytest.mark.parametrize(
    ("mesh", "peers", "others"),
    [
        pytest.param([4], [[0], [1], [2], [3]], {4: [4], 2: [2], 3: [3], 1: []}, marks=pytest.mark.long),
        ([2, 2], [[0, 2], [1, 3], [0, 2], [1, 3]], {4: [2, 2], 3: []}),
        pytest.param([], ALL, {4: [], 3: [3]}, marks=pytest.mark.long),
    ],
    ids=["FSDP2", "HSDP", "DDP"],
)
def test_four_ranks_state_is_the_gathered_one_on_any_number_of_ranks(
    host: Host, tmp_path: Path, mesh: list[int], peers: list[list[int]], others: dict[int, list[int]]
) -> None:
    kept = run_ranks(f"{SCRIPT}:train", 4, {"mesh": mesh, "manager_socket": host.manager_socket}, popen=warm.Popen)
    assert [rank["peers"] for rank in kept] == peers
    expected = kept[0]["state"]
    assert all(rank["state"] == expected for rank in kept)
    assert len(expected) == 8 + 6 * 3 + 1
    save(host.manager_socket, 3, 4, tmp_path)
    for world_size, other in others.items():
        arguments = {"mesh": other, "manager_socket": host.manager_socket, "folder": str(tmp_path)}
        for found in run_ranks(f"{SCRIPT}:restore", world_size, arguments, popen=warm.Popen):
            assert found == [{"state": expected, "rungs": [kind], "step": 3} for kind in ("snapshot", "disk")]


LAYOUTS = SCRIPT.with_name("layouts.py")


def stored(folder: Path) -> dict[str, str]:
    """The digests of the weights in the folder's checkpoint."""
    (path,) = folder.glob("step-*")
    return {f"{name}@weight": digest(tensor) for name, tensor in load(path).items()}


@pytest.mark.slow("four ranks start twice")
@pytest.mark.parametrize(
    ("layout", "others"),
    [
        ("2x2", ["2x2", "1x4", "columns", "zero"]),
        pytest.param("zero", ["zero", "2x2"], marks=pytest.mark.long),
        pytest.param("columns", ["columns", "2x2", "rows"], marks=pytest.mark.long),
    ],
)
def test_tensor_parallel_and_partitioned_state_is_restored_in_any_layout(
    host: Host, tmp_path: Path, layout: str, others: list[str]
) -> None:
    kept = run_ranks(f"{LAYOUTS}:train", 4, {"layout": layout, "manager_socket": host.manager_socket}, popen=warm.Popen)
    expected = kept[0]["state"]
    assert len(expected) == 6 * 4 + 1
    assert len({rank["plan"] for rank in kept}) == 1
    save(host.manager_socket, 3, 4, tmp_path)
    assert stored(tmp_path) == {key: value for key, value in expected.items() if key.endswith("@weight")}
    arguments = {"layouts": others, "manager_socket": host.manager_socket, "folder": str(tmp_path)}
    for before, found in zip(kept, run_ranks(f"{LAYOUTS}:restore", 4, arguments, popen=warm.Popen), strict=True):
        assert [way["local"] for way in found[layout]] == [before["local"]] * 2
        assert {other: [way["state"] for way in found[other]] for other in others} == dict.fromkeys(
            others, [expected] * 2
        )


@pytest.mark.slow("four ranks start twice")
@pytest.mark.long
def test_replicas_of_a_shard_that_have_drifted_apart_each_get_their_own_back(host: Host, tmp_path: Path) -> None:
    kept = run_ranks(
        f"{LAYOUTS}:train",
        4,
        {"layout": "2x2", "manager_socket": host.manager_socket, "drifts": True},
        popen=warm.Popen,
    )
    save(host.manager_socket, 3, 4, tmp_path)
    arguments = {"layouts": ["2x2"], "manager_socket": host.manager_socket, "folder": str(tmp_path)}
    for before, found in zip(kept, run_ranks(f"{LAYOUTS}:restore", 4, arguments, popen=warm.Popen), strict=True):
        assert [way["local"] for way in found["2x2"]] == [before["local"]] * 2


def test_a_rank_that_dies_between_its_zero_update_and_the_exchange_changes_no_bit(tmp_path: Path) -> None:
    job = {"script": "fault_points.py", "arguments": ("--zero", "--steps", "8")}
    (tmp_path / "broken").mkdir()
    broken = protect_jobs.run(tmp_path / "broken", "--faults", "rank=1,step=5,at=exchange", **job)
    assert [(event["exact"], event["resume_step"] > 0) for event in broken.of("recovery")] == [(True, True)]
    assert protect_jobs.different(protect_jobs.run(tmp_path, **job).states, broken.states) == []
