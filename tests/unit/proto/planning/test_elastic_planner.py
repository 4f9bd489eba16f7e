"""Plans for fewer and for more ranks, what the pipeline's schedule makes of them, and `holdfast plan`."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from holdfast.launcher.cli import main
from holdfast.proto.planning.elastic_planner import Costs, moved_bytes, repartition, reroute, step_seconds
from holdfast.proto.planning.plan import Stage, staged_plan, stages_of
from holdfast.proto.planning.planner import grid_plan
from holdfast.runtime.trainer.pipeline.schedule import make_schedule


def grid(layers: int, stages: int, replicas: int, microbatches: int) -> tuple[Stage, ...]:
    return stages_of(grid_plan(layers=layers, stages=stages, replicas=replicas, microbatches=microbatches))


def alike(layers: int) -> Costs:
    return Costs((1.0,) * layers, (1,) * layers)


def makespan(stages: tuple[Stage, ...]) -> float:
    world = 1 + max(rank for stage in stages for rank in stage.ranks)
    layers = sum(stage.layers for stage in stages)
    plan = staged_plan(world, stages)
    return make_schedule(plan, forward_cost=1 / 3, backward_cost=2 / 3, layer_costs=[1.0] * layers).makespan


@pytest.mark.parametrize("room", [None, 2])
@pytest.mark.parametrize(("layers", "microbatches"), [(8, 16), (16, 16), (16, 32), (24, 64)])
@pytest.mark.parametrize(("stages", "least"), [(2, 0.70), (4, 0.82)])
def test_one_rank_less_costs_little_more_than_its_share(
    stages: int, least: float, layers: int, microbatches: int, room: int | None
) -> None:
    full = grid(layers, stages, 2, microbatches)
    members = set(range(2 * stages)) - {1}
    held = {} if room is None else dict.fromkeys(members, room * layers // stages)
    found = repartition(full, members, alike(layers), room=held)
    assert found is not None
    assert makespan(full) / makespan(found) >= least


def test_ranks_far_from_a_loss_keep_their_layers() -> None:
    full = grid(128, 16, 64, 4096)
    members = set(range(1024)) - {3}
    found = repartition(full, members, alike(128), room=dict.fromkeys(members, 16))
    assert found is not None
    moved = moved_bytes(full, found, alike(128))
    assert step_seconds(found, alike(128)) < step_seconds(reroute(full, members) or (), alike(128))
    assert moved.keys() <= {*full[3].ranks, *full[4].ranks}
    assert sum(moved.values()) < 0.02 * 128 * 64


def test_a_lost_ranks_microbatches_go_to_the_others_of_its_stage() -> None:
    full = grid(4, 2, 3, 6)
    assert reroute(full, {0, 1, 2, 4, 5}) == (Stage(2, (0, 2, 4), (2, 2, 2)), Stage(2, (1, 5), (3, 3)))
    assert reroute(full, {0, 1, 2, 3, 4, 5}, speeds={0: 0.5, 2: 0.5}) == (
        Stage(2, (0, 2, 4), (2, 1, 3)),
        Stage(2, (1, 3, 5), (2, 2, 2)),
    )
    assert reroute(full, {0, 2, 4}) is None


def test_a_new_rank_takes_the_place_of_the_lost_one_and_no_other_moves() -> None:
    full = grid(8, 4, 1, 16)
    found = repartition(full, {0, 1, 3, 9}, alike(8), room=dict.fromkeys(range(10), 2))
    assert found == (Stage(2, (0,), (16,)), Stage(2, (1,), (16,)), Stage(2, (9,), (16,)), Stage(2, (3,), (16,)))


def test_a_straggler_gets_less_to_do_and_one_that_would_hold_up_all_gets_nothing() -> None:
    full = grid(1, 1, 4, 16)
    slow = repartition(full, range(4), alike(1), speeds={2: 0.5})
    assert slow == (Stage(1, (0, 1, 2, 3), (5, 5, 2, 4)),)
    stuck = repartition(full, range(4), alike(1), speeds={2: 0.01})
    assert stuck == (Stage(1, (0, 1, 3), (6, 5, 5)),)


def test_no_plan_where_the_state_has_no_room() -> None:
    full = grid(8, 4, 1, 16)
    assert repartition(full, {0, 1, 2}, alike(8), room=dict.fromkeys(range(3), 2)) is None
    assert repartition(full, {0, 1, 2}, alike(8), room=dict.fromkeys(range(3), 3)) is not None
    assert repartition(full, (), alike(8)) is None


def test_nothing_moves_if_the_remaining_ranks_fit_the_cut() -> None:
    costs = Costs((0.0, *(1.0,) * 8, 4.0), (5, *(1,) * 8, 5))  # a cheap embedding, an expensive head
    full = grid(10, 2, 2, 32)
    assert repartition(full, {0, 1, 3}, costs, room=dict.fromkeys(range(4), 10)) == reroute(full, {0, 1, 3})


# ---- holdfast plan ------------------------------------------------------------------------------------------


def test_holdfast_plan_shows_the_assignment_and_its_cost(capsys: pytest.CaptureFixture[str]) -> None:
    arguments = ["plan", "--layers", "32", "--stages", "4", "--replicas", "2", "--lost", "3"]
    assert main(arguments) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[0] == "lost: 3"
    assert [line.split()[-3] for line in lines[3:6]] == ["100%", "58%", "86%"]
    assert "    3  28-31   7      16" in lines
    assert main([*arguments, "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["cut_anew"]["moved_bytes"] == {"1": 2, "2": 4, "5": 2, "6": 4}
    assert found["cut_anew"]["stages"][3] == {"first_layer": 28, "units": 4, "ranks": [7], "microbatches": [16]}


def test_holdfast_plan_takes_measured_costs(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "costs.json"
    file.write_text('{"seconds": [0.1, 0.4, 0.4, 0.2], "nbytes": [8000, 12000, 12000, 8000]}')
    assert main(["plan", "--costs", str(file), "--stages", "2", "--replicas", "2", "--ranks", "3"]) == 0
    out = capsys.readouterr().out
    assert " s " in out
    assert " KiB" in out


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ("", "one of --layers and --costs"),
        ("--layers 0 --ranks 2", "at least 1"),
        ("--layers 8", "--stages"),
        ("--layers 8 --stages 9", "9 stages need"),
        ("--layers 8 --stages 2 --lost 2", "rank 2"),
        ("--layers 8 --stages 2 --lost 0,1", "no rank is left"),
        ("--layers 8 --stages 2 --lost x", "comma-separated"),
        ("--layers 8 --stages 2 --speeds 1", "RANK=X"),
        ("--layers 8 --stages 2 --speeds 1=0", "from 1e-6 to 1e6"),
        ("--layers 8 --stages 2 --room nan", "above 0"),
        ("--layers 8 --ranks 0", "ranks must be"),
        ("--costs nowhere.json --stages 2", "nowhere.json"),
    ],
)
def test_an_impossible_plan_is_reported_in_one_line(
    arguments: str, said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["plan", *arguments.split()]) == 2
    captured = capsys.readouterr()
    assert captured.out == ""
    assert captured.err.count("\n") == 1
    assert said in captured.err


def test_holdfast_plan_needs_no_torch() -> None:
    text = "import sys; from holdfast.launcher.cli import main; main(sys.argv[1:]); sys.exit('torch' in sys.modules)"
    subprocess.run([sys.executable, "-c", text, "plan", "--layers", "4", "--ranks", "2"], check=True, timeout=60)
