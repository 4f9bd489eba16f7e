"""Kills a script that loses nothing, many times. Its noise must never stop the job."""

import random

from support import jobs
from support.protect_jobs import SCRIPTS

POINTS = ("user", "commit")


def assert_no_stop(folder, noise, *, every, kills, ranks=1, device="cpu"):
    choices = random.Random(f"{noise} {every}")
    steps = [8 * number + choices.randrange(5, 11) for number in range(kills)]
    faults = [f"rank={choices.randrange(ranks)},step={step},at={choices.choice(POINTS)}" for step in steps]
    arguments = (noise, device, str(steps[-1] + 6))
    ended = jobs.job(
        folder, ranks, SCRIPTS / "right_script.py", *arguments, faults=faults, options=("--snapshot-every", every)
    )
    assert ended.code == 0, ended.err
    assert sum(event["event"] == "rank_lost" and event["reason"] == "SIGKILL" for event in ended.events) >= kills
    assert ("NOT exact" in ended.err) == (noise == "order"), "only another order may repeat an epoch's samples"
    assert ended.started()[0] <= 1 + kills + 3, "noise is recognized once, not in each recovery"
    return ended
