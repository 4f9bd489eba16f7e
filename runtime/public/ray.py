"""Runs `holdfast run` on a Ray cluster, with one actor and one agent per node. Requires the extra `holdfast[ray]`.

    launch() ──▶ placement group, one bundle per node ──▶ actor ──▶ holdfast run --rdzv-file STORAGE/... script
    a node is lost ──▶ Ray moves its bundle and restarts the actor there ──▶ the same command joins the job

Ray only starts and replaces agents. None of the job's state or decisions pass through it.
"""

import contextlib
import os
import secrets
import signal
import subprocess
import sys
import threading
import time
import warnings
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

import ray

from holdfast.proto import env
from holdfast.proto import exit_codes as exits
from holdfast.proto.errors import ConfigError
from holdfast.proto.inputs.values import parse_path

POLL_S: Final = 0.2
ANSWER_S: Final = 10.0
"""At the end of the job, an actor that does not answer within this time is assumed to have no node."""
PAUSE_MOST_S: Final = 120.0
KILLS_MAX: Final = 10
"""The job fails if the agent on one node is killed this many times, for example for using too much memory."""


class _Agent:
    """The actor. It runs the agent as a subprocess, which needs a main thread for signals and reaps all children."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None
        self._stopped = threading.Event()

    def run(self, arguments: list[str], variables: Mapping[str, str] | None = None) -> int:
        os.environ.update(variables or {})
        address = ray.util.get_node_ip_address()
        command = [sys.executable, "-m", "holdfast.launcher.cli", "run", "--local-addr", address, *arguments]
        kills, pause_s = 0, 0.0
        while kills < KILLS_MAX:
            began = time.monotonic()
            with self._lock:
                if self._stopped.is_set():
                    return exits.AGAIN
                # A new session shields the agent from signals to the worker's process group. It gets SIGTERM when its
                # actor exits.
                self._process = subprocess.Popen(
                    ["setpriv", "--pdeathsig", "TERM", *command], stdin=subprocess.DEVNULL, start_new_session=True
                )
            code = self._process.wait()
            if code >= 0 and code != exits.AGAIN:
                return code
            if self._stopped.is_set() and code not in (exits.AGAIN, -signal.SIGTERM):
                break
            kills += code < 0
            # Back off: while a preemption notice is active, each agent leaves as soon as it has joined.
            pause_s = min(2 * pause_s + 1, PAUSE_MOST_S) if time.monotonic() - began < PAUSE_MOST_S else 0.0
            self._stopped.wait(pause_s)
        return exits.FAILED

    def ping(self) -> None:
        pass

    def stop(self) -> None:
        with self._lock:
            self._stopped.set()
            if self._process is not None:
                self._process.terminate()


def launch(
    script: str | os.PathLike[str],
    arguments: Sequence[str] = (),
    *,
    storage: str | os.PathLike[str],
    nnodes: int,
    nproc_per_node: int = 1,
    spares: int = 0,
    resources: Mapping[str, float] | None = None,
    options: Sequence[str] = (),
) -> int:
    """Run a training script on a Ray cluster, and wait for it to finish.

    Waits until Ray has the nodes. SIGTERM or Ctrl-C saves the last committed step and stops the job. The nodes get
    this process's `HOLDFAST_PARITY_SOCKET_IFNAME`.

    Args:
        script: Path of the training script.
        arguments: Command-line arguments for the script.
        storage: A folder shared by all nodes, for checkpoints, the event log, the rendezvous and the secret that
            admits a node. A later call with the same folder resumes the job.
        nnodes: Number of nodes that train.
        nproc_per_node: Number of ranks on each node.
        spares: Number of additional nodes that wait to replace lost ones. Requires `nnodes` of at least 2.
        resources: Ray resources of each node, such as `{"CPU": 32, "GPU": 8}`. The default is one CPU per rank,
            with a warning if the cluster has GPUs, because Ray may hide those that were not requested.
        options: Additional options for `holdfast run`.

    Returns:
        The exit code of `holdfast run`: 0 if the job finished, 1 if it failed, 2 for a usage error, and 75 if it was
        stopped and can be resumed.

    Raises:
        ConfigError: `nnodes`, `nproc_per_node`, `spares` or `storage` is invalid.
    """
    if min(nnodes, nproc_per_node) < 1 or spares < 0 or (spares and nnodes < 2):
        counts = {"nnodes": nnodes, "nproc_per_node": nproc_per_node, "spares": spares}
        raise ConfigError("nnodes and nproc_per_node must be at least 1, and spares need 2 nodes or more", **counts)
    folder = parse_path(storage, "storage").absolute()
    several = ["--lost-host=wait", f"--rdzv-file={folder / 'rendezvous'}"] if nnodes > 1 else []
    command = [
        f"--nnodes={nnodes}", f"--nproc-per-node={nproc_per_node}", f"--log-dir={folder}", *several,
        f"--rdzv-id={secrets.token_hex(8)}", f"--checkpoint-dir={folder / 'checkpoints'}", "--resume=latest",
        *options, os.path.expanduser(script), *arguments,
    ]  # fmt: skip
    bundle = {name: amount for name, amount in (resources or {"CPU": nproc_per_node}).items() if amount}
    group = ray.util.placement_group([bundle] * (nnodes + spares), strategy="STRICT_SPREAD")
    try:
        if not resources and ray.cluster_resources().get("GPU"):
            warnings.warn(
                "this Ray cluster has GPUs, but launch() requests none, so the ranks may train on CPUs: pass "
                f"resources={bundle | {'GPU': nproc_per_node}}, or resources={bundle} to train on CPUs",
                stacklevel=2,
            )
        ray.get(group.ready())
        agents = [_actor(group, index, bundle) for index in range(nnodes + spares)]
        variables = {env.PARITY_IFNAME: names} if (names := os.environ.get(env.PARITY_IFNAME)) else {}
        return _wait(agents, [agent.run.remote(command, variables) for agent in agents])
    finally:
        ray.util.remove_placement_group(group)  # This also stops its actors.


def _actor(group: Any, index: int, bundle: Mapping[str, float]) -> Any:
    custom = dict(bundle)
    return ray.remote(
        num_cpus=custom.pop("CPU", 0),
        num_gpus=custom.pop("GPU", 0),
        memory=custom.pop("memory", None),
        resources=custom,
        max_restarts=-1,
        max_task_retries=-1,
        max_concurrency=2,  # stop() runs concurrently with run().
        scheduling_strategy=ray.util.scheduling_strategies.PlacementGroupSchedulingStrategy(group, index),
    )(_Agent).remote()


def _wait(agents: list[Any], runs: list[Any]) -> int:
    """Wait until the job has ended, and return the most informative of the agents' exit codes."""
    with _stop_requests() as stop:
        while not stop.is_set() and not ray.wait(runs, timeout=POLL_S)[0]:
            pass
        done = not stop.is_set() and ray.get(ray.wait(runs)[0]) == [exits.DONE]
        # The first agent to exit may be a spare, while the others still write the last checkpoint.
        codes: set[int] = set()
        pending = dict(zip(runs, agents, strict=True))
        while pending:
            asked = {run: (agent.ping if done else agent.stop).remote() for run, agent in pending.items()}
            ended, left = ray.wait(list(pending), num_returns=len(pending), timeout=ANSWER_S)
            codes.update(ray.get(ended))
            pending = {run: pending[run] for run in left if ray.wait([asked[run]], timeout=0)[0]}
    if exits.DONE in codes and exits.FAILED not in codes:  # A spare cannot know if the last checkpoint failed.
        return exits.DONE
    return exits.USAGE if exits.USAGE in codes else exits.AGAIN if codes == {exits.AGAIN} else exits.FAILED


@contextlib.contextmanager
def _stop_requests() -> Iterator[threading.Event]:
    stop = threading.Event()
    numbers = (signal.SIGTERM, signal.SIGINT) if threading.current_thread() is threading.main_thread() else ()
    before = {number: signal.signal(number, lambda *_: stop.set()) for number in numbers}
    try:
        yield stop
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
