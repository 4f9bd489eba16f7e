"""Runs a launcher's own code up to the point at which it would start the ranks, and prints what it would start.

    python -m holdfast.launcher.cli.launcher_probe LAUNCHER [ARGUMENT ...]  ──▶  [torchrun's arguments, environment]

The launcher reads its own arguments and configuration files, so Holdfast knows neither. The result is JSON on stdout.
After a failure, the last line on stderr is the reason. No rank is started, and no other host is contacted.
"""

import argparse
import importlib
import json
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NoReturn

from holdfast.proto.errors import ConfigError
from holdfast.runtime.base.children.sitecustomize import LOCAL_RANK, torchrun_argv
from holdfast.runtime.base.compat.features import LAUNCH_COMMAND
from holdfast.runtime.base.compat.framework_tables import ACCELERATE, DEEPSPEED

from ..scheduler_env import MASTER_PORT

SET_PER_RANK: Final = ("RANK", "LOCAL_RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")
ONE_COMMAND: Final = (
    "it would reach its hosts through {tool}, but holdfast run must be started on each host: pass --no_ssh, "
    "--node_rank and --master_addr to deepspeed, or set deepspeed_multinode_launcher to standard for Accelerate"
)
DEEPSPEED_REFUSED: Final = {
    "autotuning": "tune without Holdfast first",
    "bind_cores_to_rank": "pass --numa-binding to holdfast run",
    "enable_each_rank_log": "pass --log-dir and --redirects 3 to holdfast run",
    "force_multi": "remove it",
    "save_pid": "holdfast status shows the job's processes",
}


class Launch(BaseException):
    """Interrupts the launcher with the command that it was about to run. Its own handlers must not catch this."""

    def __init__(self, argv: Sequence[str], environment: Mapping[str, str]) -> None:
        self.argv, self.environment = list(argv), dict(environment)


def _torchrun(arguments: argparse.Namespace) -> NoReturn:
    """Stands in for torch.distributed.run.run()."""
    raise Launch(torchrun_argv(arguments), os.environ)


def _kind(arguments: argparse.Namespace) -> list[str]:
    return [*(["--module"] if arguments.module else []), *(["--no-python"] if arguments.no_python else [])]


def _accelerate_alone(arguments: argparse.Namespace) -> NoReturn:
    """Stands in for Accelerate's simple_launcher(), which starts one process, or mpirun for several CPU processes."""
    options, uses_mpi = _kind(arguments), arguments.mpirun_hostfile is not None
    if arguments.num_machines > 1:
        raise ConfigError(
            "on several hosts it would use mpirun or unconnected processes: set num_machines to 1, remove "
            "mpirun_config, and pass --nnodes and --nproc-per-node to holdfast run on each host"
        )
    if uses_mpi:
        options += ["--nnodes=1", f"--nproc-per-node={arguments.num_processes}"]
    elif arguments.num_processes > 1:
        print(
            f"[holdfast] accelerate launch starts one process with this configuration, not {arguments.num_processes}; "
            "--nproc-per-node of holdfast run sets the number of ranks",
            file=sys.stderr,
        )
    arguments.mpirun_hostfile = None
    _, environment = importlib.import_module("accelerate.utils").prepare_simple_launcher_cmd_env(arguments)
    raise Launch([*options, arguments.training_script, *arguments.training_script_args], _shared(environment))


def _shared(environment: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environment.items() if name not in SET_PER_RANK}


def _until_it_starts(main: Callable[[], object], argv: Sequence[str], is_job: Callable[[list[str]], bool]) -> Launch:
    """Run a launcher's main() until it raises Launch, or starts a process for which `is_job` is true."""
    active = True

    def on_event(event: str, details: tuple[Any, ...]) -> None:
        if active and event == "subprocess.Popen":
            _, words, _, environment = details
            words = [os.fsdecode(word) for word in words]
            if words[0] in ("ssh", "pdsh"):
                raise ConfigError(ONE_COMMAND.format(tool=words[0]))
            if is_job(words):
                raise Launch(words, os.environ if environment is None else environment)

    sys.argv[1:] = argv
    sys.addaudithook(on_event)
    try:
        main()
    except Launch as launch:
        return launch
    finally:
        active = False
    sys.exit(0)


def _use(environment: Mapping[str, str]) -> None:
    os.environ.clear()
    os.environ.update(environment)


def _deepspeed(argv: Sequence[str]) -> Launch:
    """DeepSpeed's runner starts a launcher for this host, which starts the ranks."""
    DEEPSPEED.require(LAUNCH_COMMAND)
    runner, local = (importlib.import_module(f"deepspeed.launcher.{name}") for name in ("runner", "launch"))
    given, defaults = runner.parse_args(list(argv)), runner.parse_args(["script"])
    for name, advice in DEEPSPEED_REFUSED.items():
        if getattr(given, name) != getattr(defaults, name):
            raise ConfigError(f"--{name} is not supported behind holdfast run: {advice}")
    if not given.no_ssh and len(runner.fetch_hostfile(given.hostfile) or ()) > 1 and not given.include:
        raise ConfigError(ONE_COMMAND.format(tool=given.launcher))
    host = _until_it_starts(runner.main, argv, lambda words: given.user_script in words)
    if local.__name__ not in host.argv:
        raise ConfigError(ONE_COMMAND.format(tool=given.launcher))
    _use(host.environment)
    host_argv = host.argv[host.argv.index(local.__name__) + 1 :]
    rank = _until_it_starts(local.main, host_argv, lambda words: given.user_script in words).environment
    options = [f"--nnodes={rank['CROSS_SIZE']}", f"--nproc-per-node={rank['LOCAL_SIZE']}", *_kind(given)]
    if rank["CROSS_SIZE"] != "1":
        options += [f"--node-rank={rank['CROSS_RANK']}", f"--master-addr={rank['MASTER_ADDR']}"]
    if rank["CROSS_SIZE"] != "1" or rank["MASTER_PORT"] != str(MASTER_PORT):
        options += [f"--master-port={rank['MASTER_PORT']}"]
    local_rank = [] if given.no_local_rank else [f"--local_rank={LOCAL_RANK}"]
    return Launch([*options, given.user_script, *local_rank, *given.user_args], _shared(rank))


def _accelerate(argv: Sequence[str]) -> Launch:
    def refuse(*_: object) -> NoReturn:
        raise ConfigError("TPUs and SageMaker are not supported: use another configuration")

    ACCELERATE.require(LAUNCH_COMMAND)
    launch = importlib.import_module("accelerate.commands.launch")
    stand_ins = dict.fromkeys(("tpu_launcher", "tpu_pod_launcher", "sagemaker_launcher"), refuse)
    for name, stand_in in {**stand_ins, "simple_launcher": _accelerate_alone}.items():
        setattr(launch, name, stand_in)
    found = _until_it_starts(launch.main, argv, lambda words: words[0] == "deepspeed")
    if found.argv[0] != "deepspeed":
        return found
    _use(found.environment)
    return _deepspeed(found.argv[1:])


def _legacy(argv: Sequence[str]) -> Launch:
    return _until_it_starts(importlib.import_module("torch.distributed.launch").main, argv, lambda words: False)


def main() -> None:
    """Entry point."""
    launcher, *argv = sys.argv[1:]
    sys.argv[0] = launcher
    with open(os.dup(1), "w") as result:
        os.dup2(2, 1)
        try:
            vars(importlib.import_module("torch.distributed.run"))["run"] = _torchrun
            probe = {"accelerate launch": _accelerate, "deepspeed": _deepspeed, "torch.distributed.launch": _legacy}
            found = probe[launcher](argv)
        except Exception as error:  # launchers raise all kinds of exceptions for a wrong configuration
            sys.stdout.flush()
            kind = "" if isinstance(error, (ConfigError, ValueError)) else f"{type(error).__name__}: "
            sys.exit(kind + " ".join(str(error).split()))
        json.dump([found.argv, found.environment], result)


if __name__ == "__main__":
    main()
