"""Ranks are lost permanently, leave and return. The job continues and ends bit-identical to a single process."""

import os
import random
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch

from support import jobs
from support.hosts import Hosts, start_job, wait_for

ROOT = Path(__file__).resolve().parents[2]
FEATURES = ROOT / "tests" / "support" / "scripts" / "features.py"
ELASTIC = ROOT / "tests" / "support" / "scripts" / "elastic.py"
LONG = int(os.environ.get("HOLDFAST_LONG", "0"))


@pytest.fixture(scope="module")
def alone(tmp_path_factory: pytest.TempPathFactory) -> jobs.Ended:
    """The reference: one process without faults."""
    return jobs.reference(tmp_path_factory.mktemp("alone"), FEATURES, "epochs", "--steps", "16")


def same(run: jobs.Ended, alone: jobs.Ended) -> None:
    """Compare the state and the results reported for each step."""
    assert run.code == 0, run.err
    found, expected = run.state(), alone.state()
    assert found.keys() == expected.keys(), run.err
    assert [name for name in expected if not torch.equal(found[name], expected[name])] == [], run.err
    assert run.told() == alone.told()[-len(run.told()) :], run.err


def formed(run: jobs.Ended) -> list[list[Any]]:
    """The ranks of each layer partition that the job switched to."""
    found = [event["stages"] for event in run.events if event["event"] == "formed" and "stages" in event]
    return [stages for at, stages in enumerate(found) if not at or stages != found[at - 1]]


@pytest.mark.parametrize("lost", [3, pytest.param(0, marks=pytest.mark.long)])
def test_a_rank_whose_device_is_gone_is_not_replaced_and_the_others_share_its_layers(
    tmp_path: Path, alone: jobs.Ended, lost: int
) -> None:
    """One rank dies after the last step, and its replacement gets the layers that it had at that point."""
    faults = [f"rank={lost},step=4,at=backward:{lost},kind=gone"]
    out = ("--out", str(tmp_path / "out"), "--steps", "16", "--stages", "2", "--replicas", "2")
    out += ("--die-after-the-loop", "1")
    run = jobs.job(tmp_path, 4, FEATURES, "epochs", *out, faults=faults, options=("--min-ranks", "2"))
    same(run, alone)
    ranks = [{rank for _, ranks, _ in stages for rank in ranks} for stages in formed(run)]
    assert ranks, run.err
    assert all(len(one) == 3 and 0 in one for one in ranks), run.err
    assert [event["rank"] for event in run.events if event["event"] == "rank_lost"] == [lost, 1], run.err


@pytest.mark.smoke
def test_a_rank_leaves_and_comes_back_and_no_step_is_lost(tmp_path: Path) -> None:
    """Checkpoints continue, and the leaving rank hands over what its loop set for the step that is repeated."""
    alone = jobs.reference(tmp_path / "alone", ELASTIC, "--by-hand")
    out = ("--out", str(tmp_path / "out"), "--stages", "4", "--by-hand")
    out += ("--orders", "5:saved 4,drain 3;9:saved 8,back 3,await 3")
    options = ("--min-ranks", "2", "--checkpoint-dir", str(tmp_path / "saved"), "--checkpoint-every", "4")
    run = jobs.job(tmp_path, 4, ELASTIC, *out, options=options)
    same(run, alone)
    assert [{rank for _, ranks, _ in stages for rank in ranks} for stages in formed(run)][:1] == [{0, 1, 2}], run.err
    assert formed(run)[-1] == [], "the script's own partition again"
    kinds = [event["event"] for event in run.events]
    assert "repartition" in kinds
    assert "recovery" not in kinds, "nothing was lost"
    saved = [event["step"] for event in run.events if event["event"] == "checkpoint_written"]
    assert saved[:2] == [4, 8], "three ranks save what four did"


@pytest.mark.parametrize(
    ("dies", "stages"), [(0, 4), pytest.param(1, 1, marks=pytest.mark.long)], ids=["a pipeline", "replicas with ZeRO-1"]
)
def test_a_rank_dies_while_layers_move(tmp_path: Path, undisturbed: jobs.Ended, dies: int, stages: int) -> None:
    """Layers come from live ranks or from snapshots, depending on when the generation ends. Unit tests cover both."""
    out = ("--out", str(tmp_path / "out"), "--stages", str(stages), "--orders", "3:drain 3;7:back 3,await 3")
    options = ("--min-ranks", "2", "--zero", str(int(stages == 1)))
    run = jobs.job(tmp_path, 4, ELASTIC, *out, faults=[f"rank={dies},at=move,kind=kill"], options=options)
    same(run, undisturbed)
    assert [event["rank"] for event in run.events if event["event"] == "rank_lost"] == [dies], run.err


@dataclass
class History:
    """The sequence of events in a job."""

    stages: int
    replicas: int
    zero: bool
    orders: str
    faults: list[str]


def history(seed: int, steps: int) -> History:
    """Ranks are lost, are replaced, leave, return and straggle, sometimes while the job repartitions."""
    draw = random.Random(seed)
    stages, replicas = draw.choice([(4, 1), (2, 2), (3, 2), (1, 4), (2, 3), (4, 2), (8, 1)])
    ranks = range(stages * replicas)
    present, orders, faults = {*ranks}, list[str](), list[str]()
    for number in range(3, steps - 4, 3):
        rank = draw.choice(sorted(present))
        what = draw.choice(["gone", "gone", "drain", "back", "back", "twice", "kill"])
        away = sorted({*ranks} - present)
        if what == "back" and away:
            present = {*ranks}
            orders.append(f"{number}:back {draw.choice(sorted(ranks))}," + ",".join(f"await {one}" for one in away))
        elif what in ("gone", "drain") and len(present) > 2:
            present.remove(rank or max(present))  # rank 0 always exists, so another rank gives up its place
            orders.append(f"{number}:{what} {rank}")
        elif what == "twice" and len(present) > 1:  # a second rank dies during join, connect or restore
            other = draw.choice(sorted(present - {rank}))
            faults.append(f"rank={other},step={number - 1},at={draw.choice(['join', 'build', 'restore'])},kind=kill")
            orders.append(f"{number}:kill {rank}")
        else:
            orders.append(f"{number}:kill {rank}")
    if seed % 2 == 0:  # a rank dies while the optimizer state of moved layers is in transit
        faults.append(f"rank={draw.choice(ranks)},at=move,kind=kill")
    if seed % 4 == 1:
        orders.append(f"2:slow {draw.choice(ranks)}")
    return History(stages, replicas, seed % 3 == 0, ";".join(orders), faults)


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> jobs.Ended:
    """The reference: one process without faults."""
    return jobs.reference(tmp_path_factory.mktemp("undisturbed"), ELASTIC)


@pytest.mark.long
@pytest.mark.slow("three losses or more each, each with new processes")
@pytest.mark.parametrize("seed", range(4 * LONG or 2))
def test_any_history_of_rank_changes_ends_like_a_single_process(
    tmp_path: Path, undisturbed: jobs.Ended, seed: int
) -> None:
    told = history(seed, 20)
    grid = ("--stages", str(told.stages), "--replicas", str(told.replicas), "--orders", told.orders)
    options = ("--min-ranks", "1", *(("--zero", "1") if told.zero else ()))
    out = ("--out", str(tmp_path / "out"))
    run = jobs.job(tmp_path, told.stages * told.replicas, ELASTIC, *grid, *out, faults=told.faults, options=options)
    same(run, undisturbed)
    assert [event["ledger"] for event in run.events if event["event"] == "trained"][-1] == undisturbed.told()[-1][
        "ledger"
    ]


@pytest.mark.slow("three hosts start")
@pytest.mark.long
@pytest.mark.skipif(Hosts.available() is not None, reason=f"no namespaces: {Hosts.available()}")
@pytest.mark.parametrize("seed", range(LONG or 1))
def test_losing_a_rank_and_then_one_of_three_hosts_ends_like_a_single_process(
    undisturbed: jobs.Ended, seed: int
) -> None:
    draw = random.Random(seed)
    stages, replicas = draw.choice([(3, 1), (1, 3), (3, 2), (2, 3), (6, 1)])
    each, lost = stages * replicas // 3, draw.randrange(3)
    first = f"2:{draw.choice(['kill', 'gone', 'drain']) if each > 1 else 'kill'} {draw.randrange(3 * each)}"
    orders = ";".join([first, *(f"{step}:pause" for step in range(3, 17)), "17:ask lose"])
    grid = ("--stages", str(stages), "--replicas", str(replicas), "--orders", orders)
    options = ("--min-ranks", "1", "--host-lease", "30", *(("--zero", "1") if seed % 3 == 0 else ()))
    with Hosts(3) as hosts:
        job = start_job(hosts, ELASTIC, grid, nproc=each, options=options, env={"ELASTIC_SHARED": str(hosts.folder)})
        wait_for((hosts.folder / "lose").exists, jobs.DEADLINE_S, "step 17")
        hosts[lost].kill()
        (hosts.folder / "lose").unlink()
        run = job.wait(jobs.DEADLINE_S, only={0, 1, 2} - {lost})
        same(run, undisturbed)
        assert len({rank for _, ranks, _ in formed(run)[-1] for rank in ranks}) <= 2 * each


@pytest.mark.long
@pytest.mark.parametrize(("stages", "replicas"), [(1, 3), (3, 1)])
def test_a_slow_rank_is_reported_and_given_less_work(
    tmp_path: Path, undisturbed: jobs.Ended, stages: int, replicas: int
) -> None:
    grid = ("--stages", str(stages), "--replicas", str(replicas), "--orders", "4:slow 1")
    run = jobs.job(tmp_path, 3, ELASTIC, *grid, "--out", str(tmp_path / "out"), options=("--min-ranks", "1"))
    same(run, undisturbed)
    assert 1 in [event["rank"] for event in run.events if event["event"] == "straggler"], run.err
    assert formed(run), run.err
    work = [layers * dealt[ranks.index(1)] for one in formed(run) for layers, ranks, dealt in one if 1 in ranks]
    assert min(work) <= 8 * 8 / 3 / 2, run.err
