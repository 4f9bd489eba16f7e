"""Runs a program in a fresh process as a standby would, so that the runtime can prepare the process first.

python -u -m holdfast.launcher.agent.forkserver.fresh [-m] PROGRAM [ARGUMENT ...]
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from typing import Final, NoReturn

from holdfast.proto import env

from .import_env import apply, settings_of_program
from .run_script import Assignment, become, has_startup, run_to_exit

MODULE: Final = "holdfast.launcher.agent.forkserver.fresh"


def fresh_arguments(arguments: Sequence[str], environment: Mapping[str, str]) -> tuple[str, ...]:
    """The interpreter's arguments for a fresh rank, given torchrun's: `-u [-m] PROGRAM ...`."""
    may_repeat = env.OWNER in environment or env.TRAINING_SINCE in environment
    if (has_startup(environment) or may_repeat) and arguments and arguments[0] == "-u":
        return ("-u", "-m", MODULE, *arguments[1:])
    return tuple(arguments)


def main() -> NoReturn:
    """Entry point."""
    is_module = sys.argv[1] == "-m"
    argv, environment = sys.argv[1 + is_module :], dict(os.environ)
    if not sys.flags.safe_path:
        sys.path.pop(0)  # `python -m` put the working directory there, but a script gets its own folder
    if has_startup(environment):
        apply(settings_of_program(argv[0], is_module=is_module).given)
        __import__("torch")  # with the variables that the script sets for it
    run_to_exit(become(Assignment(environment, argv, is_module, os.getcwd())))


if __name__ == "__main__":
    main()
