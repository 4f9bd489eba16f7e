"""Runs a program in a fresh process, in which the program itself imports torch. A job's first ranks start this way.

python -u -m holdfast.launcher.agent.forkserver.fresh [--hide-hash-seed] [-m] PROGRAM [ARGUMENT ...]
"""

import os
import sys
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NoReturn

from holdfast.proto import env
from holdfast.proto.rank_options import options_in

from .import_env import ImportObserver
from .run_script import Assignment, become, run_to_exit, show_assignment

MODULE: Final = "holdfast.launcher.agent.forkserver.fresh"
HASH_SEED: Final = "PYTHONHASHSEED"
HIDE: Final = "--hide-hash-seed"


@dataclass(slots=True)
class _Agent:
    hash_seed: int = 0


_agent = _Agent()


def choose_hash_seed(checkpoint_dir: str) -> None:
    """Call before any process is started. The hosts of a new experiment agree, although it has no record yet."""
    if checkpoint_dir in ("", "none"):
        _agent.hash_seed = int.from_bytes(os.urandom(4)) or 1
        return
    place = checkpoint_dir.rstrip("/") if "://" in checkpoint_dir else os.path.abspath(checkpoint_dir)
    _agent.hash_seed = zlib.crc32(os.fsencode(place)) or 1


def use_hash_seed(stored: int) -> None:
    """Prefer the seed in the experiment's record, unless that is 0. Call it before any rank is started."""
    _agent.hash_seed = stored or _agent.hash_seed


def hash_seed() -> str:
    """This agent's seed."""
    if not _agent.hash_seed:
        choose_hash_seed("")
    return str(_agent.hash_seed)


def with_hash_seed(environment: Mapping[str, str]) -> dict[str, str]:
    """Give a process this agent's hash seed, so that sets have the same order in a rank and in its replacement."""
    is_chosen = environment.get(HASH_SEED, "") not in ("", "random")
    return dict(environment) if is_chosen else {**environment, HASH_SEED: hash_seed()}


def fresh_start(command: Sequence[str], environment: Mapping[str, str]) -> tuple[tuple[str, ...], dict[str, str]]:
    """The command and the environment of a fresh rank, given torchrun's. Only `python -u [-m] PROGRAM` is changed."""
    program = "".join(command[2:3])
    is_ours = command[0] == sys.executable or options_in(environment).protect or env.TRAINING_SINCE in environment
    if not is_ours or not program or command[1] != "-u" or (program.startswith("-") and program != "-m"):
        return tuple(command), dict(environment)
    hide = [] if HASH_SEED in environment else [HIDE]
    return (command[0], "-u", "-m", MODULE, *hide, *command[2:]), with_hash_seed(environment)


def main() -> NoReturn:
    """Entry point."""
    words = sys.argv[1:]
    if words[0] == HIDE:
        del words[0], os.environ[HASH_SEED]
    is_module = words[0] == "-m"
    assignment = Assignment(dict(os.environ), words[is_module:], is_module, os.getcwd())
    if not sys.flags.safe_path:
        sys.path.pop(0)  # `python -m` put the working directory there, but a script gets its own folder
    os.environ["SPT_NOENV"] = "1"  # otherwise setproctitle overwrites the environment, which /proc shows
    show_assignment(assignment)
    program = become(assignment)
    if folder := os.environ.get(env.SETUP_RECORDS):
        ImportObserver(folder).install()
    run_to_exit(program, is_fork=False)


if __name__ == "__main__":
    main()
