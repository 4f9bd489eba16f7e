"""With automatic snapshots, survivors save the last step after a failure. Every job ends with the unbroken bits."""

import itertools
import json
import random

import pytest
import torch

from support import jobs
from support.protect_jobs import SCRIPTS, different, run

RARE = ("--mtbf", "999d")
"""The interval is then as long as possible, however fast or busy the machine is."""


def convolutions(folder, *options, arguments=()):
    folder.mkdir(exist_ok=True)
    return run(folder, *RARE, *options, script="convjob.py", ranks=2, arguments=arguments)


def assert_same(broken, unbroken):
    assert different(unbroken.states, broken.states) == [], broken.output
    assert broken.seen == unbroken.seen
    assert all(event["exact"] for event in broken.of("recovery")), broken.output
    assert "Traceback" not in broken.output


def resumed(ended):
    return [event["resume_step"] for event in ended.of("recovery")]


@pytest.fixture(scope="module")
def unbroken(tmp_path_factory):
    return convolutions(tmp_path_factory.mktemp("unbroken"))


@pytest.mark.parametrize("option", [(), pytest.param(("--warm-standbys",), marks=pytest.mark.long)])
def test_a_survivor_saves_the_last_step_unless_there_is_doubt(unbroken, tmp_path, option):
    """The forward pass broadcasts buffers, so a rank in its backward pass knows that the other has committed."""
    faults = "rank=1,step=21,at=backward;rank=0,step=37,at=backward;rank=1,step=45,at=applied"
    broken = convolutions(tmp_path, *option, "--faults", faults, arguments=("--all-die", "55"))
    assert_same(broken, unbroken)
    first, second, in_update, all_at_once = resumed(broken)
    assert (first, second) == (21, 37)
    assert 37 <= in_update <= 45
    assert 37 <= all_at_once < 55
    assert [event["outcome"] for event in broken.of("recovery")[:2]] == ["restored"] * 2, "nothing was recomputed"
    assert [event["equal"]["model inputs"] for event in broken.of("recovery")[:2]] == [2, 2]
    assert max(event["every"] for event in broken.of("snapshot_interval")) >= 8


@pytest.mark.long
def test_a_checkpoint_is_of_the_step_that_is_due(tmp_path):
    run(tmp_path, *RARE, ranks=2, arguments=("--every", "auto", "--saves", str(tmp_path / "saved")))
    assert sorted(path.name for path in (tmp_path / "saved").glob("step-*")) == ["step-00000040", "step-00000060"]


@pytest.mark.long
def test_a_dead_ranks_nan_never_becomes_a_snapshot(unbroken, tmp_path):
    broken = convolutions(tmp_path, "--faults", "rank=1,step=27,at=forward", arguments=("--poison", "26"))
    assert_same(broken, unbroken)
    assert 0 < resumed(broken)[0] < 27


@pytest.mark.long
@pytest.mark.slow("30 restarts")
def test_thirty_kills_at_seeded_moments_redo_at_most_two_steps_in_27(tmp_path):
    chance = random.Random(42)
    kills = [(chance.randrange(2), 20 + 9 * number, chance.random()) for number in range(30)]
    size = ("--size", "48", "--steps", "300")
    broken = convolutions(tmp_path / "broken", "--max-restarts", "40", arguments=(*size, "--kills", json.dumps(kills)))
    assert_same(broken, convolutions(tmp_path / "unbroken", arguments=size))
    assert len(broken.of("rank_lost")) == 30
    begun = [list(map(int, (tmp_path / "broken/out" / f"begun{rank}").read_text().split())) for rank in (0, 1)]
    redone = [[before + 1 - after for before, after in itertools.pairwise(one) if after <= before] for one in begun]
    print("steps redone, with the interrupted one:", redone)
    assert all(sum(count > 2 for count in one) <= 3 for one in redone), redone


@pytest.mark.long
@pytest.mark.slow("two jobs")
@pytest.mark.parametrize(
    ("arguments", "ranks", "expected"),
    [((), 3, range(20, 22)), (("--accumulate", "3"), 2, [21]), (("--sharded",), 2, [1])],
    ids=["shares of three replicas", "accumulation", "FSDP2"],
)
def test_other_layouts_end_with_the_same_bits(tmp_path, arguments, ranks, expected):
    def ended(name, *options):
        (tmp_path / name).mkdir()
        return run(tmp_path / name, *options, ranks=ranks, arguments=arguments)

    step = 22 if "--accumulate" in arguments else 21
    broken = ended("broken", *RARE, "--snapshot-every", "auto", "--faults", f"rank=0,step={step},at=backward")
    assert_same(broken, ended("unbroken"))
    assert resumed(broken)[0] in expected


@pytest.mark.parametrize(
    ("case", "layout", "just_in_time"),
    [
        ("odd", ("--stages", "1"), True),
        pytest.param("epochs", ("--stages", "1"), True, marks=pytest.mark.long),
        pytest.param("odd", ("--stages", "2"), False, marks=pytest.mark.long),
    ],
    ids=["replicas with state of their own", "equal replicas", "pipeline"],
)
def test_a_trainer_ends_with_the_same_bits(tmp_path, case, layout, just_in_time):
    def ended(name, *options, faults=None):
        arguments = (case, *layout, "--steps", "30", "--out", str(tmp_path / name / "out"))
        job = jobs.job(tmp_path / name, 2, SCRIPTS / "features.py", *arguments, faults=faults, options=options)
        assert job.code == 0, job.err
        return job

    periodic = () if just_in_time else ("--checkpoint-dir", "run", "--checkpoint-every", "16")
    broken = ended("broken", *RARE, "--snapshot-every", "auto", *periodic, faults=["rank=1,step=22,at=commit"])
    unbroken = ended("unbroken")
    expected, found = unbroken.state_by_rank(), broken.state_by_rank()
    assert [name for name in expected if not torch.equal(expected[name], found[name])] == []
    assert broken.told() == unbroken.told()
    (recovery,) = (event for event in broken.events if event["event"] == "recovery")
    assert recovery["resume_step"] == (21 if just_in_time else 16), broken.err
    assert (recovery["exact"], recovery.get("equal")) == (True, None if just_in_time else {"loss": 2})
    assert "told in main()" in recovery["lost"]  # The script's own log is in no snapshot.
