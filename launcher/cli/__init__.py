"""The `holdfast` command: finds the subcommand and calls it. Imports nothing heavy before it knows which.

A subcommand is a module with `main(argv) -> int`. Bad arguments are one line and exit code 2: nothing was done.
"""

from __future__ import annotations

import atexit
import contextlib
import importlib
import os
import sys
import threading
from collections.abc import Callable, Sequence
from typing import Any, Final, NoReturn

from holdfast.proto import exit_codes as exits
from holdfast.proto.errors import ConfigError
from holdfast.proto.inputs.terminal import discard, prepare_streams, printable

COMMANDS: Final = {
    "run": ("holdfast.launcher.cli.run", "run a training script; torchrun's arguments, and ours"),
    "check": ("holdfast.launcher.cli.check", "test that a script is deterministic, and that recovery reproduces it"),
    "status": ("holdfast.launcher.cli.status", "what a running job does now"),
    "top": ("holdfast.launcher.cli.top", "watch a job live: ranks, loss, throughput, recoveries"),
    "report": ("holdfast.launcher.cli.report", "one HTML page of a run, or of two side by side"),
    "export": ("holdfast.launcher.cli.export", "a run as TensorBoard scalars, a Perfetto trace, or CSV"),
    "drain": ("holdfast.launcher.cli.drain", "have a rank or a host leave a running job, which goes on without it"),
    "plan": ("holdfast.launcher.cli.plan", "who trains which layers when ranks are lost, and how fast that is"),
    "chaos": ("holdfast.launcher.cli.chaos", "hurt a running job on purpose"),
    "advise": ("holdfast.launcher.cli.advise", "which redundancy and intervals give a cluster the best goodput"),
    "bench": ("holdfast.launcher.cli.bench", "measure recovery and overhead"),
    "ckpt": ("holdfast.ckpt.cli", "look at, verify, convert, merge checkpoints of any framework"),
    "version": ("", "print the version"),
}

EXAMPLES: Final = """\
examples:
  holdfast run --nproc-per-node 4 train.py --config llama.toml
  holdfast status
  holdfast plan --layers 32 --stages 4 --replicas 2 --lost 3
  holdfast chaos --every 30s --kinds kill,hang -- holdfast run --nproc-per-node 4 train.py
  holdfast bench recovery
  holdfast run --help
"""


def usage() -> str:
    """The text of `holdfast --help`."""
    lines = "\n".join(f"  {name:<9} {text}" for name, (_, text) in COMMANDS.items())
    about = "Fault-tolerant distributed training for PyTorch."
    return f"usage: holdfast COMMAND ...\n\n{about}\n\ncommands:\n{lines}\n\n{EXAMPLES}\n{exits.HELP}"


def version(argv: Sequence[str]) -> int:
    """`holdfast version`."""
    import importlib.metadata

    from .values import OneLineParser

    OneLineParser("holdfast version", "Print the version.").parse_args(argv)
    try:
        print(f"holdfast {importlib.metadata.version('holdfast')}")
    except importlib.metadata.PackageNotFoundError:
        print("holdfast (not installed)")
    return 0


def _find(command: str) -> Callable[[Sequence[str]], int]:
    if command == "version":
        return version
    if command not in COMMANDS:
        import difflib

        near = difflib.get_close_matches(command, COMMANDS, n=1)
        hint = f"; did you mean {near[0]}?" if near else ""
        raise ConfigError(f"no command {command!r}{hint} (see holdfast --help)")
    found: Callable[[Sequence[str]], int] = importlib.import_module(COMMANDS[command][0]).main
    return found


def main(argv: Sequence[str] | None = None) -> int:
    """Do what these arguments of the `holdfast` command say; returns the exit code."""
    arguments = list(sys.argv[1:] if argv is None else argv)
    if not arguments or arguments[0] in ("-h", "--help", "help"):
        print(usage(), end="")
        return 0 if arguments else 2
    try:
        return _find("version" if arguments[0] == "--version" else arguments[0])(arguments[1:])
    except ConfigError as error:
        print(f"holdfast: error: {printable(str(error))}", file=sys.stderr)
        return error.exit_code
    except OSError as error:
        if arguments[0] == "run":  # it names every failure that it expects
            raise
        return _failed(error)


def _failed(error: OSError) -> int:
    """Report a file or stream that the system refused."""
    with contextlib.suppress(OSError):
        where = f"{error.filename}: " if error.filename else ""
        print(printable(f"holdfast: error: {where}{error.strerror or error}"), file=sys.stderr)
    return exits.FAILED


def command() -> NoReturn:
    """Entry point of the `holdfast` command.

    An agent ends without the interpreter's teardown. That stops daemon threads wherever they ask for the GIL, which in
    C++ code aborts the process: a scheduler would see SIGABRT in place of the job's exit code.
    """
    prepare_streams()
    code = main()
    if sys.argv[1:2] != ["run"]:
        try:
            sys.stdout.flush()
        except OSError as error:  # a full disk: the result is lost
            discard(sys.stdout.fileno())
            code = code or _failed(error)
        sys.exit(code)
    internals: Any = threading
    internals._shutdown()
    atexit._run_exitfuncs()
    for stream in filter(None, (sys.stdout, sys.stderr)):
        with contextlib.suppress(OSError):  # nobody reads it any more, and the job's code is what counts
            stream.flush()
    os._exit(code)
