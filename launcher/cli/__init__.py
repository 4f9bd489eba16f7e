"""The `holdfast` command: finds the subcommand and calls it. Heavy imports wait until the subcommand is known.

A subcommand is a module with `main(argv) -> int`. Invalid arguments produce a one-line error and exit code 2 before any
work is done.
"""

import atexit
import contextlib
import difflib
import importlib
import os
import sys
import threading
from collections.abc import Callable, Sequence
from typing import Any, Final, NoReturn

from holdfast.proto import exit_codes as exits
from holdfast.proto.errors import ConfigError
from holdfast.proto.inputs.terminal import discard, prepare_streams, printable
from holdfast.proto.log import terminal

COMMANDS: Final = {
    "run": ("holdfast.launcher.cli.run", "run a training script (accepts torchrun's arguments)"),
    "doctor": ("holdfast.launcher.cli.doctor", "check that this host or a cluster can run and recover jobs"),
    "check": ("holdfast.launcher.cli.check", "test that a script is deterministic, and that recovery reproduces it"),
    "replay": ("holdfast.launcher.cli.replay", "run one step of a Trainer job again in a single process"),
    "status": ("holdfast.launcher.cli.status", "show the current state of a running job"),
    "top": ("holdfast.launcher.cli.top", "watch a job live: ranks, loss, throughput, recoveries"),
    "report": ("holdfast.launcher.cli.report", "write an HTML report of a run, or compare two runs"),
    "export": ("holdfast.launcher.cli.export", "write a run's records for TensorBoard or Perfetto, or as CSV"),
    "save": ("holdfast.launcher.cli.save", "make a running job write a checkpoint that is retained"),
    "drain": ("holdfast.launcher.cli.drain", "remove a rank or a host from a running job without stopping it"),
    "plan": ("holdfast.launcher.cli.plan", "estimate which layouts fit in memory, or preview the loss of ranks"),
    "chaos": ("holdfast.launcher.cli.chaos", "run a job and inject faults into it"),
    "advise": ("holdfast.launcher.cli.advise", "recommend the redundancy and intervals with the best goodput"),
    "demo": ("holdfast.launcher.cli.demo", "train a small model while its ranks fail, and compare the result"),
    "bench": ("holdfast.launcher.cli.bench", "measure recovery and overhead"),
    "ckpt": ("holdfast.ckpt.cli", "inspect, verify, convert and merge checkpoints of any framework"),
    "version": ("", "print the version"),
}

EXAMPLES: Final = """\
examples:
  holdfast demo
  holdfast doctor
  holdfast run --nproc-per-node 4 train.py --config llama.toml
  holdfast status
  holdfast plan --layers 32 --stages 4 --replicas 2 --lost 3
  holdfast chaos --every 30s --kinds kill,hang -- holdfast run --nproc-per-node 4 train.py
  holdfast bench compare --short
  holdfast run --help
"""


def usage() -> str:
    """Return the text of `holdfast --help`."""
    lines = "\n".join(f"  {name:<9} {text}" for name, (_, text) in COMMANDS.items())
    about = "Fault-tolerant distributed training for PyTorch."
    return f"usage: holdfast COMMAND ...\n\n{about}\n\ncommands:\n{lines}\n\n{EXAMPLES}\n{exits.HELP}"


def version(argv: Sequence[str]) -> int:
    """Entry point of `holdfast version`; returns the exit code."""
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
        near = difflib.get_close_matches(command, COMMANDS, n=1)
        hint = f"; did you mean {near[0]}?" if near else ""
        raise ConfigError(f"unknown command {command!r}{hint} (see holdfast --help)")
    found: Callable[[Sequence[str]], int] = importlib.import_module(COMMANDS[command][0]).main
    return found


def main(argv: Sequence[str] | None = None) -> int:
    """Run the `holdfast` command with these arguments and return the exit code."""
    arguments = list(sys.argv[1:] if argv is None else argv)
    if not arguments or arguments[0] in ("-h", "--help", "help"):
        print(usage(), end="")
        return 0 if arguments else 2
    try:
        return _find("version" if arguments[0] == "--version" else arguments[0])(arguments[1:])
    except ConfigError as error:
        terminal.error(f"error: {error}")
        return error.exit_code
    except OSError as error:
        if arguments[0] == "run":  # `holdfast run` reports every expected failure itself
            raise
        return _failed(error)


def _failed(error: OSError) -> int:
    """Report an operating system error on a file or stream, and return the exit code."""
    with contextlib.suppress(OSError):
        where = f"{error.filename}: " if error.filename else ""
        print(printable(f"holdfast: error: {where}{error.strerror or error}"), file=sys.stderr)
    return exits.FAILED


def command() -> NoReturn:
    """Entry point of the `holdfast` command.

    An agent exits without interpreter finalization. Finalization stops daemon threads wherever they request the GIL,
    which aborts the process if that happens in C++ code. A scheduler would then see SIGABRT instead of the job's exit
    code.
    """
    prepare_streams()
    code = main()
    if sys.argv[1:2] != ["run"]:
        try:
            sys.stdout.flush()
        except OSError as error:  # for example a full disk: the output is lost
            discard(sys.stdout.fileno())
            code = code or _failed(error)
        sys.exit(code)
    internals: Any = threading
    internals._shutdown()
    atexit._run_exitfuncs()
    for stream in filter(None, (sys.stdout, sys.stderr)):
        with contextlib.suppress(OSError):  # the reader has exited; keep the job's exit code
            stream.flush()
    os._exit(code)
