"""A job that a scheduler requeues has the weights and the trackers' runs of a job that is never stopped."""

import contextlib
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from support import stacks, warm
from support.jobs import DEADLINE_S
from support.waiting import wait_for

SCRIPT = str(Path(__file__).parent / "fixtures" / "requeued_trl.py")
OFFLINE = {"WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false", "MLFLOW_DISABLE_TELEMETRY": "true"}
OFFLINE |= {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1", "WANDB_X_DISABLE_META": "true"}


@pytest.fixture
def server(tmp_path, free_port, monkeypatch):
    """MLflow's own server, on loopback."""
    pytest.importorskip("flask", reason="MLflow's server is not installed: make interop")
    for name, value in OFFLINE.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("MLFLOW_SERVER_ENABLE_JOB_EXECUTION", "false")
    port = free_port()
    store = ("--backend-store-uri", f"sqlite:///{tmp_path}/mlflow.db", "--workers", "1")
    command = [sys.executable, "-m", "mlflow", "server", "--host", "127.0.0.1", "--port", str(port), *store]

    def answers():
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)):
            return True
        return False

    with subprocess.Popen(command, cwd=tmp_path) as process:
        try:
            wait_for(answers, DEADLINE_S, process=process)
            yield f"http://127.0.0.1:{port}"
        finally:
            process.terminate()


def launch(folder, launcher, server, *, is_stopped):
    folder.mkdir(exist_ok=True)
    variables = stacks.environment((*stacks.TRANSFORMERS, "trl.trainer.sft_trainer"))
    variables |= {"MLFLOW_TRACKING_URI": server, "MLFLOW_EXPERIMENT_NAME": folder.name}
    command = [sys.executable, "-m", *launcher, "--standalone", SCRIPT]
    with (folder / "output").open("a") as log:
        process = warm.Popen(command, cwd=folder, env=variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    if is_stopped:
        (folder / "launcher").write_text(str(process.pid))
    try:
        return process.wait(DEADLINE_S)
    finally:
        process.terminate()


@pytest.mark.long
@pytest.mark.slow("seven launches")
def test_a_trl_job_that_is_requeued_five_times(tmp_path, server):
    pytest.importorskip("trl")
    from mlflow import MlflowClient
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    job = tmp_path / "job"
    holdfast = ["holdfast.launcher.cli", "run", "--protect", "--checkpoint-dir", "run", "--resume", "latest"]
    codes = [launch(job, holdfast, server, is_stopped=True) for _ in range(6)]
    output = (job / "output").read_text()
    assert codes == [75] * 5 + [0], output
    assert launch(tmp_path / "torchrun", ["torch.distributed.run"], server, is_stopped=False) == 0
    assert (job / "weights").read_text() == (tmp_path / "torchrun" / "weights").read_text()

    steps = set(range(1, 37))
    assert len({path.name for path in job.rglob("run-*.wandb")}) == 1
    client = MlflowClient(server)
    (run,) = client.search_runs([client.get_experiment_by_name("job").experiment_id])
    assert {point.step for point in client.get_metric_history(run.info.run_id, "loss")} == steps
    (board,) = {path.parent for path in job.rglob("events.out.tfevents.*")}
    curve = EventAccumulator(str(board), purge_orphaned_data=False).Reload().Scalars("train/loss")
    assert {point.step for point in curve} == steps
