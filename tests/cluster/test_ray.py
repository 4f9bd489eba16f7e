"""examples/clusters/on_ray.py on a real Ray: a head without resources, and nodes of one CPU, all on this machine."""

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import psutil
import pytest
from ray.cluster_utils import Cluster

import holdfast.ray

from support.training import DEADLINE_S, RECIPES, Training

MEMORY = {"object_store_memory": 80 << 20}

pytestmark = pytest.mark.slow("Ray starts, then agents do as fresh processes")


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    made = Cluster(initialize_head=True, head_node_args={"num_cpus": 0, "include_dashboard": False, **MEMORY})
    try:
        for _ in range(3):
            made.add_node(num_cpus=1, **MEMORY)
        yield made
    finally:
        made.shutdown()


@contextlib.contextmanager
def driver(cluster: Cluster, training: Training) -> Iterator[subprocess.Popen[bytes]]:
    training.logs, training.checkpoints = training.run, training.run / "checkpoints"
    command = [sys.executable, "-u", str(RECIPES / "on_ray.py"), str(training.run), *training.program]
    env = {**os.environ, "RAY_ADDRESS": cluster.address, "RAY_DEDUP_LOGS": "0", "GPUS": "0", "MEMORY_GB": "0"}
    with (
        (training.folder / "driver.out").open("ab") as out,
        subprocess.Popen(command, env=env, stdout=out, stderr=out) as process,
    ):
        try:
            yield process
        finally:
            process.kill()


def processes_of(node: Any) -> list[psutil.Process]:
    raylet = psutil.Process(node.all_processes["raylet"][0].process.pid)
    return [raylet, *raylet.children(recursive=True)]


def test_ray_restarts_the_actor_of_the_coordinators_lost_node_on_a_new_one(
    cluster: Cluster, training: Training
) -> None:
    with driver(cluster, training) as process:
        training.wait(lambda: training.step() > 4, "a later snapshot than that of step 0, which needs no parity")
        training.goes_on()
        coordinator = psutil.Process(training.events("coordinator_started")[0]["pid"])
        (lost,) = (node for node in cluster.worker_nodes if coordinator in processes_of(node))
        for one in processes_of(lost):
            with contextlib.suppress(psutil.NoSuchProcess):
                one.kill()
        cluster.remove_node(lost)
        cluster.add_node(num_cpus=1, **MEMORY)
        training.goes_on(recoveries=1)
        assert "parity" in training.events("recovery")[0]["sources"]
        training.hurry()
        assert process.wait(DEADLINE_S) == 0, training.log()
    training.check_bits()


def test_sigterm_to_the_driver_saves_and_the_next_launch_resumes(cluster: Cluster, training: Training) -> None:
    with driver(cluster, training) as process:
        training.goes_on()
        process.terminate()
        assert process.wait(DEADLINE_S) == 75, training.log()
    assert training.saved() >= training.step()
    training.hurry()
    with driver(cluster, training) as process:
        assert process.wait(DEADLINE_S) == 0, training.log()
    assert "resuming from step" in training.output()
    training.check_bits()


def test_a_driver_that_is_killed_leaves_no_agent(cluster: Cluster, training: Training) -> None:
    with driver(cluster, training):
        training.goes_on()
        agent = psutil.Process(training.events("coordinator_started")[0]["pid"]).parent()
        family = [agent, *agent.children(recursive=True)]
    assert psutil.wait_procs(family, DEADLINE_S)[1] == []


def test_a_script_that_is_not_there_is_exit_code_2(cluster: Cluster, training: Training) -> None:
    training.program[0] = "missing.py"
    with driver(cluster, training) as process:
        assert process.wait(DEADLINE_S) == 2, training.log()


def test_an_agent_that_exits_at_once_is_restarted_with_backoff_until_one_runs_for_long(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lives = iter([*[(1, 75)] * 8, (600, 75), (1, 75), (1, 0)])  # seconds, exit code
    elapsed: list[int] = []
    pauses: list[float] = []

    def start(*_: object, **__: object) -> SimpleNamespace:
        seconds, code = next(lives)
        elapsed.append(seconds)
        return SimpleNamespace(wait=lambda: code)

    agent = holdfast.ray._Agent()
    monkeypatch.setattr(holdfast.ray, "subprocess", SimpleNamespace(Popen=start, DEVNULL=None))
    monkeypatch.setattr(holdfast.ray, "time", SimpleNamespace(monotonic=lambda: sum(elapsed)))
    monkeypatch.setattr(agent._stopped, "wait", pauses.append)
    assert agent.run([]) == 0
    assert pauses == [1, 3, 7, 15, 31, 63, 120, 120, 0, 1]
