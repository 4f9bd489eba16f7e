"""Runs first in every Python process that a script starts under --protect. Such a process is not a rank.

    it is a launcher, such as torchrun ──▶ it asks `holdfast run` to run the job in its place (launcher/cli/handover.py)
    it steps an optimizer              ──▶ it reports that this training is not protected

The process may belong to another Python environment, so this file imports only the standard library. Importing it
under its full name has no effect.
"""

from __future__ import annotations

import importlib.util
import os
import sys
from collections.abc import Mapping, Sequence
from importlib.machinery import PathFinder

FOLDER = os.path.dirname(os.path.abspath(__file__))
HANDOVER = "HOLDFAST_HANDOVER"  # env.HANDOVER
DECLINED = b"declined"
LAUNCHERS = {
    "torchrun": "torchrun",
    "torch.distributed.run": "torchrun",
    "torch.distributed.launch": "torch.distributed.launch",
    "accelerate launch": "accelerate launch",
    "accelerate-launch": "accelerate launch",
    "accelerate.commands.launch": "accelerate launch",
    "accelerate.commands.accelerate_cli launch": "accelerate launch",
    "deepspeed": "deepspeed",
    "ds": "deepspeed",
    "deepspeed.launcher.runner": "deepspeed",
}
"""Maps the first words of a command, which name a script or module, to the launcher that they start."""
UNPROTECTED = (
    "holdfast: --protect: {optimizer}.step() was called in process {pid}, which Holdfast did not start as a rank, so "
    "this training is NOT protected. Pass the script that trains to holdfast run, with --nproc-per-node"
)


def launcher_of(program: Sequence[str]) -> tuple[str, list[str]]:
    """The launcher that a script or module with its arguments starts, and the launcher's arguments; or ("", [])."""
    for count in (1, 2) if program else ():
        if name := LAUNCHERS.get(" ".join([os.path.basename(program[0]), *program[1:count]])):
            return name, list(program[count:])
    return "", []


def watching(environment: Mapping[str, str]) -> dict[str, str]:
    """The variable that makes Python processes run this file."""
    return {"PYTHONPATH": os.pathsep.join(filter(None, [FOLDER, environment.get("PYTHONPATH")]))}


def unwatched(environment: Mapping[str, str]) -> dict[str, str]:
    """The environment without the variables that this file needs."""
    path = os.pathsep.join(one for one in environment.get("PYTHONPATH", "").split(os.pathsep) if one != FOLDER)
    others = {name: value for name, value in environment.items() if name not in (HANDOVER, "PYTHONPATH")}
    return {**others, "PYTHONPATH": path} if path else others


def hand_over(**request: object) -> None:
    """Ask `holdfast run` to start the ranks that this process would start. It returns only if that is declined.

    Otherwise this process is terminated, or exits with the job's exit code, so the wait has no deadline.
    """
    import json
    import socket
    import struct

    if not os.environ.get(HANDOVER):
        return
    with socket.socket(socket.AF_UNIX) as link:
        if link.connect_ex(f"\0{os.environ[HANDOVER]}"):
            return
        if struct.unpack("iII", link.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[1] != os.geteuid():
            return
        link.settimeout(None)
        socket.send_fds(link, [b"\n"], [1, 2])
        link.sendall(json.dumps({**request, "environment": unwatched(os.environ), "cwd": os.getcwd()}).encode() + b"\n")
        answer = link.recv(64)
    if answer != DECLINED:
        os._exit(int(answer or 1))


class _StepReporter:
    """An import finder that finds nothing. It registers its hook once torch has defined its optimizers."""

    def __init__(self) -> None:
        self._registered = self._reported = False

    def find_spec(self, *_: object, **__: object) -> None:
        if not self._registered and "torch.optim.adam" in sys.modules:
            self._registered = True
            sys.modules["torch.optim.optimizer"].register_optimizer_step_pre_hook(self._report)

    def _report(self, optimizer: object, *_: object) -> None:
        protects_itself = "holdfast.runtime.rank.session" in sys.modules
        if not (self._reported or protects_itself) and os.environ.get("RANK", "0") == "0":
            self._reported = True
            print(UNPROTECTED.format(optimizer=type(optimizer).__name__, pid=os.getpid()), file=sys.stderr)


def _run_hidden_sitecustomize() -> None:
    """Import the environment's own sitecustomize, which this file hides."""
    spec = PathFinder.find_spec("sitecustomize", sys.path[sys.path.index(FOLDER) + 1 :])
    if spec is not None and spec.loader is not None:
        sys.modules["sitecustomize"] = module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)


def _start() -> None:
    if sys.version_info >= (3, 10) and sys.argv[0] != "-c":  # another environment may be older
        if name := launcher_of(sys.orig_argv[-len(sys.argv) :])[0]:
            hand_over(launcher=name, command=[sys.executable, *sys.orig_argv[1:]])
    sys.meta_path.insert(0, _StepReporter())
    _run_hidden_sitecustomize()


if __name__ == "sitecustomize":
    _start()
