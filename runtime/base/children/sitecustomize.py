"""Runs first in every Python process that a script starts under --protect. Such a process is not a rank.

    it is a launcher, or calls torchrun ──▶ it asks `holdfast run` to run that job (launcher/cli/handover.py)
    it trains with a framework's Trainer ──▶ it asks `holdfast run` to run its own command as a job
    it steps an optimizer                ──▶ it reports that this training is not protected

The process may belong to another Python environment, so this file imports only the standard library. Importing it
under its full name has no effect.

A child that ignores PYTHONPATH does not load this file, so its training is reported only when the job ends. A child
that is handed over runs its setup twice, so ms-swift leaves an unused output folder.
"""

from __future__ import annotations

import functools
import importlib.util
import os
import stat
import sys
from collections.abc import Callable, Mapping, Sequence
from importlib.machinery import PathFinder
from typing import Any

FOLDER = os.path.dirname(os.path.abspath(__file__))
HANDOVER = "HOLDFAST_HANDOVER"  # env.HANDOVER
"""The name of the socket for requests. After a space, it may have the digest of a command that is known to train."""
DECLINED = b"declined"
AGAIN = b"again"
"""Tells a process to start again and ask before its setup, so that it holds no device memory during the job."""
TORCHRUN = "torch.distributed.run"
LOCAL_RANK = "${local_rank}"  # torchrun substitutes it in a script's arguments
DEFAULT_PORT = "29500"
TRAINERS = {
    "transformers.trainer": "train",
    "lightning.pytorch.trainer.trainer": "fit",
    "pytorch_lightning.trainer.trainer": "fit",
}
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
    "holdfast: {optimizer}.step() was called in process {pid}, which Holdfast did not start as a rank, so "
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


def expecting(name: str, command: Sequence[str]) -> str:
    """The value of HANDOVER with which a process that runs `command` hands it over as soon as it starts."""
    import hashlib

    return f"{name.partition(' ')[0]} {hashlib.sha256(ascii(list(command)).encode()).hexdigest()}"


def torchrun_argv(arguments: Any) -> list[str]:
    """The command line of torchrun for the argument of torch.distributed.run.run()."""
    given = dict(vars(arguments))
    several = str(given["nnodes"]) not in ("1", "1:1")
    if not several and str(given["master_port"]) == DEFAULT_PORT:
        given["master_port"] = None  # a default of the launcher; a free port is safer
    options = [f"--nnodes={given['nnodes'] if several else 1}"]
    for action in sys.modules[TORCHRUN].get_args_parser()._actions:
        value = given.get(action.dest)
        differs = str(value) != str(action.default) or action.dest == "nproc_per_node"
        if action.option_strings and value is not None and value is not False and differs and action.dest != "nnodes":
            name = max(action.option_strings, key=lambda option: option.count("-"))
            options.append(name if action.nargs == 0 else f"{name}={value}")
    script = [arguments.training_script, *([] if given.get("use_env", True) else [f"--local-rank={LOCAL_RANK}"])]
    return [str(word) for word in (*options, *script, *arguments.training_script_args)]


def wrap_torchrun(module: Any) -> None:
    """Hand over the jobs of a program that calls torchrun as a function, directly or through Accelerate."""
    original = module.run

    @functools.wraps(original)
    def run(args: Any) -> None:
        answer = _ask(launcher="torchrun", command=[sys.executable, "-m", TORCHRUN, *torchrun_argv(args)])
        if answer == DECLINED:
            original(args)
        elif code := int(answer or 1):
            raise SystemExit(code)

    module.run = run


def hand_over(**request: object) -> None:
    """Ask `holdfast run` to do the work of this process. It returns only if that is declined."""
    if (answer := _ask(**request)) != DECLINED:
        os._exit(int(answer or 1))


def _ask(**request: object) -> bytes:
    """Returns DECLINED, AGAIN, the job's exit code, or nothing if `holdfast run` has ended.

    The wait lasts as long as the job, so it has no deadline.
    """
    import json
    import socket
    import struct

    if not (name := os.environ.get(HANDOVER, "").partition(" ")[0]):
        return DECLINED
    with socket.socket(socket.AF_UNIX) as link:
        if link.connect_ex(f"\0{name}"):
            return DECLINED
        if struct.unpack("iII", link.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[1] != os.geteuid():
            return DECLINED
        link.settimeout(None)
        socket.send_fds(link, [b"\n"], [1, 2])
        link.sendall(json.dumps({**request, "environment": unwatched(os.environ), "cwd": os.getcwd()}).encode() + b"\n")
        return link.recv(64)


class _TrainingOffer:
    """Offers the command of this process as a job, when it first calls a framework's Trainer."""

    def __init__(self, command: list[str]) -> None:
        self._command = command
        self._environment = dict(os.environ)
        self._folder = os.getcwd()
        self._pid = os.getpid()

    def wrap(self, module: Any) -> None:
        name = TRAINERS[module.__name__]
        original = getattr(module.Trainer, name)

        @functools.wraps(original)
        def train(*given: Any, **named: Any) -> Any:
            if os.getpid() == self._pid and not _protects_itself() and not _reads_from_parent():
                self._offer()
            return original(*given, **named)

        setattr(module.Trainer, name, train)

    def _offer(self) -> None:
        distributed = sys.modules["torch.distributed"]
        size = distributed.get_world_size() if distributed.is_initialized() else os.environ.get("WORLD_SIZE", "1")
        answer = _ask(command=self._command, world_size=int(size), pid=self._pid)
        if answer == AGAIN:
            os.chdir(self._folder)
            expected = expecting(self._environment[HANDOVER], self._command)
            os.execve(sys.executable, self._command, {**self._environment, HANDOVER: expected})
        if answer != DECLINED:
            os._exit(1)


def _reads_from_parent() -> bool:
    """Whether the parent has given this process an input of its own, which a job would not get."""
    try:
        own = os.fstat(0)
        return not stat.S_ISCHR(own.st_mode) and not os.path.samestat(own, os.stat(f"/proc/{os.getppid()}/fd/0"))
    except OSError:
        return False


def _protects_itself() -> bool:
    return "holdfast.runtime.base.rank.session" in sys.modules


class _StepReporter:
    """An import finder that finds nothing. It registers its hook once torch has defined its optimizers."""

    def __init__(self) -> None:
        self._registered = self._reported = False

    def find_spec(self, *_: object, **__: object) -> None:
        if not self._registered and "torch.optim.adam" in sys.modules:
            self._registered = True
            sys.modules["torch.optim.optimizer"].register_optimizer_step_pre_hook(self._report)

    def _report(self, optimizer: object, *_: object) -> None:
        if not (self._reported or _protects_itself()) and os.environ.get("RANK", "0") == "0":
            self._reported = True
            print(UNPROTECTED.format(optimizer=type(optimizer).__name__, pid=os.getpid()), file=sys.stderr)


def _run_hidden_sitecustomize() -> None:
    """Import the environment's own sitecustomize, which this file hides."""
    spec = PathFinder.find_spec("sitecustomize", sys.path[sys.path.index(FOLDER) + 1 :])
    if spec is not None and spec.loader is not None:
        sys.modules["sitecustomize"] = module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)


def _after_import(hooks: Mapping[str, Callable[[Any], None]]) -> None:
    """Call after_import(). Its file is loaded by path, because Holdfast may not be installed in this environment."""
    spec = PathFinder.find_spec("import_hooks", [os.path.join(os.path.dirname(FOLDER), "compat")])
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    module.after_import(hooks)


def _watch_for_jobs() -> None:
    hooks: dict[str, Callable[[Any], None]] = {TORCHRUN: wrap_torchrun}
    command = [sys.executable, *sys.orig_argv[1:]]
    if sys.argv[0] not in ("-c", "-", ""):
        if name := launcher_of(sys.orig_argv[-len(sys.argv) :])[0]:
            hand_over(launcher=name, command=command)
        elif os.environ[HANDOVER] == expecting(os.environ[HANDOVER], command):
            hand_over(command=command)
        hooks.update(dict.fromkeys(TRAINERS, _TrainingOffer(command).wrap))
    _after_import(hooks)


def _start() -> None:
    if sys.version_info >= (3, 10) and os.environ.get(HANDOVER):  # another environment may be older
        _watch_for_jobs()
    sys.meta_path.insert(0, _StepReporter())
    _run_hidden_sitecustomize()


if __name__ == "sitecustomize":
    _start()
