"""A job that recovers twice has the runs and the output folder of one that never fails. The trackers are offline."""

import json
from pathlib import Path

import pytest

from support import jobs, stacks

SCRIPT = Path(__file__).parent / "fixtures" / "tracked.py"
OFFLINE = {
    "WANDB_MODE": "offline",
    "WANDB_ERROR_REPORTING": "false",
    "MLFLOW_DISABLE_TELEMETRY": "true",
    "MLFLOW_ALLOW_FILE_STORE": "true",
}


def image_for(how: str) -> dict[str, str]:
    return stacks.environment(stacks.TRANSFORMERS if how == "with_transformers" else ())


@pytest.mark.usefixtures("lab")
@pytest.mark.slow("three processes start three trackers")
@pytest.mark.parametrize(
    ("how", "option", "runs"),
    [
        ("directly", "--warm-standbys", 2),
        ("with_transformers", "--protect", 1),
        pytest.param("with_accelerate", "--standalone", 1, marks=pytest.mark.long),
        pytest.param("with_lightning", "--protect", 1, marks=pytest.mark.long),
    ],
)
def test_the_trackers_continue_their_runs_in_one_folder(tmp_path: Path, how: str, option: str, runs: int) -> None:
    variables = {**image_for(how), **OFFLINE, "MLFLOW_TRACKING_URI": (tmp_path / "mlruns").as_uri()}
    ended = jobs.job(tmp_path, 1, SCRIPT, how, options=(option, "--lease-min", "300"), env=variables)
    assert ended.code == 0, ended.err
    assert ended.started() == {0: 3}
    assert len({path.name for path in tmp_path.rglob("run-*.wandb")}) == runs
    assert len(list(tmp_path.glob("mlruns/*/*/metrics"))) == runs
    assert len({path.parent for path in tmp_path.rglob("events.out.tfevents.*")}) == runs
    folder = Path(tmp_path, (tmp_path / "named").read_text())
    assert {path.resolve() for path in (tmp_path / "out").iterdir()} == {folder}
    assert not any(path.is_symlink() for path in folder.rglob("*"))
    assert (folder / "final").exists()


@pytest.mark.usefixtures("lab")
@pytest.mark.slow("several processes import a framework")
@pytest.mark.parametrize(
    ("how", "expected"),
    [
        ("with_transformers", ["checkpoint-16", "checkpoint-2", "runs"]),
        pytest.param("with_lightning", ["step=16.ckpt", "step=2.ckpt"], marks=pytest.mark.long),
    ],
)
def test_a_framework_retains_its_best_checkpoints_in_a_dated_folder(
    tmp_path: Path, how: str, expected: list[str]
) -> None:
    options = ("--protect", "--faults", "rank=0,step=12", "--lease-min", "300")
    ended = jobs.job(tmp_path, 1, SCRIPT.with_name("retained.py"), how, options=options, env=image_for(how))
    assert ended.code == 0, ended.err
    assert ended.started()[0] > 1
    best, names = json.loads((tmp_path / "result").read_text())
    assert names == expected
    assert Path(tmp_path, best).resolve(strict=True).name == expected[1]
