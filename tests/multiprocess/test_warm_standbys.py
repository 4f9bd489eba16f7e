"""--warm-standbys: recoveries skip the script's setup if they can, and the result is the same either way."""

import json
import re
from pathlib import Path

import pytest

from holdfast.launcher.cli.run import parse
from holdfast.proto.errors import ConfigError

from support import jobs
from support.protect_jobs import Ended, different, run


def job(folder: Path, *options: str, kills: dict[int, str]) -> Ended:
    folder.mkdir()
    return run(folder, *options, script="warmjob.py", ranks=2, arguments=("--kills", json.dumps(kills)))


@pytest.mark.slow("four failures, and a compilation in each new process")
def test_standbys_take_over_when_ready_and_otherwise_the_setup_runs_again(tmp_path: Path) -> None:
    unbroken = job(tmp_path / "unbroken", kills={})
    kills = {10: "ready", 20: "hang", 30: "differ", 40: "ready"}
    broken = job(tmp_path / "broken", "--warm-standbys", kills=kills)
    assert different(unbroken.states, broken.states) == [], broken.output
    assert [event["exact"] for event in broken.of("recovery")] == [True] * 4, broken.output
    sources = {(event["incarnation"], event["source"]) for event in broken.of("rank_started")}
    assert sources == {(0, "standby"), (1, "warm"), (2, "standby"), (3, "standby"), (4, "warm")}
    for text, processes in {"setting up": 6, "compiling": 6, "training as incarnation 4": 2}.items():
        assert broken.output.count(text) == processes, broken.output
    for line in ("warm standbys are ready for 2 ranks", "are not ready yet", "calls barrier where it first called"):
        assert broken.output.count(line) == 1, broken.output
    assert all(event["private_bytes"] > 0 for event in broken.of("warm_standbys"))


@pytest.mark.long
def test_fresh_processes_are_prepared_like_forks_and_the_script_sees_no_difference(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text(
        "import sys, torch.distributed as dist\n"
        "dist.init_process_group('gloo')\n"
        "print(__name__, sys.argv[1:], type(dist.group.WORLD).__name__)\n"
        "raise ValueError('mine')\n"
    )
    ended = jobs.job(tmp_path, 1, script, "-m", "x", options=("--warm-standbys",))
    assert (ended.code, ended.out) == (1, "__main__ ['-m', 'x'] RebuildableGroup\n")
    assert re.findall(r'File "(.*)", line', ended.err) == [str(script)]


@pytest.mark.parametrize(
    "options", ["--protect --no-python", "--warm-standbys --run-path", "--warm-standbys --standbys 0"]
)
def test_options_that_cannot_prepare_a_process_are_refused(options: str) -> None:
    with pytest.raises(ConfigError, match=f"^{options.split()[0]} needs .*: remove {options.split()[1]}"):
        parse([*options.split(), __file__])
