"""Turns the command that follows the options of `holdfast run` into options, a script or module, and an environment.

    python -u -m package.train    ──▶ -m package.train
    llamafactory-cli train x.yaml ──▶ /venv/bin/llamafactory-cli train x.yaml
    torchrun --nnodes 2 train.py  ──▶ --nnodes 2 train.py
    accelerate launch, deepspeed  ──▶ what the launcher's own code would start (launcher_probe.py)

The command of a plain script is not changed. Nothing here imports torch, because the fork server starts afterwards.
"""

import argparse
import getopt
import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Final

from holdfast.proto.errors import ConfigError
from holdfast.runtime.base.children.sitecustomize import launcher_of

from ..agent.forkserver.standby_pool import FLAGS, program_at
from .values import given_options

PROBE: Final = "holdfast.launcher.cli.launcher_probe"
PROBE_S: Final = 600.0
HEAD_BYTES: Final = 1024
_PYTHON: Final = re.compile(r"python[\d.]*t?")
_INTERPRETER: Final = re.compile(rb"""#!(?:/bin/sh\n'''exec')? *"?(/[^"\n]*?/python[\d.]*t?)["\s]""")
_MODULE: Final = ("-m", "--module")
_MAX_RESTARTS: Final = ("--max-restarts", "--max_restarts")


@dataclass(frozen=True, slots=True, kw_only=True)
class UserCommand:
    """A command line of `holdfast run`."""

    options: tuple[str, ...]
    """The options that were given to `holdfast run` itself."""
    program: tuple[str, ...]
    """The script or module, and its arguments."""
    environment: Mapping[str, str]
    is_module: bool = False
    launcher: str = ""
    launcher_options: tuple[str, ...] = ()
    """What the launcher's arguments and configuration mean, as options of torchrun."""

    @property
    def argv(self) -> list[str]:
        """The arguments for the parser of `holdfast run`."""
        options = [*self.options, *self.launcher_options, *(["-m"] if self.is_module else [])]
        return [*(word for word in options if word != "--"), *(["--"] if "--" in options else []), *self.program]


def unwrap(argv: Sequence[str], environment: Mapping[str, str]) -> UserCommand:
    """Resolve the interpreter, console script or launcher in a command line. Raises ConfigError."""
    options, program, is_module = split_options(argv)
    command = UserCommand(options=options, program=program, is_module=is_module, environment=dict(environment))
    if not program or _has(options, "--no-python", "--run-path", "--help", "-h"):
        return command
    if not is_module:
        command = _resolve_program(command)
    launcher, arguments = launcher_of(command.program)
    if not launcher or not (command.is_module or _imports_launcher(command.program[0])):
        return command
    variables = command.environment
    if launcher != "torchrun":
        arguments, variables = _probe(launcher, arguments, variables)
    inner, program, is_module = split_options(arguments)
    return UserCommand(
        options=options,
        program=program,
        environment=variables,
        is_module=is_module,
        launcher=launcher,
        launcher_options=_without_zero_restarts(inner),
    )


def check_conflicts(parser: argparse.ArgumentParser, command: UserCommand) -> None:
    """Raise ConfigError if `holdfast run` and its inner launcher give an option different values."""
    sides = [[*words, "script"] for words in (command.options, command.launcher_options)]
    for option in sorted(given_options(parser, sides[0]) & given_options(parser, sides[1])):
        ours, theirs = (getattr(parser.parse_args(words), option[2:].replace("-", "_")) for words in sides)
        if ours != theirs:
            raise ConfigError(
                f"{option} is {ours} for holdfast run, but {theirs} for {command.launcher}: set it in only one place"
            )


def split_options(argv: Sequence[str]) -> tuple[tuple[str, ...], tuple[str, ...], bool]:
    """The options other than -m, the program with its arguments, and whether the program is a module."""
    at = program_at(argv, lambda name: _has([name], *FLAGS))
    options = tuple(word for word in argv[:at] if not _has([word], *_MODULE))
    return options, tuple(argv[at:]), len(options) < at


def _has(words: Sequence[str], *flags: str) -> bool:
    """Whether one of the words is one of the flags, which may be abbreviated or have underscores."""
    names = [word.replace("_", "-") for word in words if word.startswith("-") and word.strip("-")]
    return any(flag.startswith(name) for name in names for flag in flags)


def _without_zero_restarts(options: Sequence[str]) -> tuple[str, ...]:
    """Drop --max-restarts 0. Programs pass torchrun's default explicitly, and here it would forbid every recovery."""
    dropped = {at for at, word in enumerate(options) if word.endswith("=0") and word[:-2] in _MAX_RESTARTS}
    for at, (word, value) in enumerate(pairwise(options)):
        if word in _MAX_RESTARTS and value == "0":
            dropped |= {at, at + 1}
    return tuple(word for at, word in enumerate(options) if at not in dropped)


# ---- interpreters and console scripts ----------------------------------------------------------------------


def _resolve_program(command: UserCommand) -> UserCommand:
    """Find a program as the shell would, unless it is a script in the working directory."""
    name, *arguments = command.program
    is_local = os.path.isfile(name) or any(os.path.isfile(f"{name}/__main__.{end}") for end in ("py", "pyc"))
    scripts = sysconfig.get_path("scripts")
    search = os.pathsep.join([command.environment.get("PATH", os.defpath), scripts])
    path = name if is_local else None if name.endswith(".py") else shutil.which(name, path=search)
    if path is None:
        return command  # `holdfast run` reports the missing script
    if _PYTHON.fullmatch(os.path.basename(path)) and not _is_python_source(path):
        _check_environment(name, path, command.environment)
        return _without_interpreter(command)
    if not is_local and not _is_python_source(path):
        path = shutil.which(name, path=scripts) or path  # a shim of pyenv or the like hides the console script
    if not _is_python_source(path):
        raise ConfigError(
            f"{name} is not a Python program, so the training that it starts cannot be protected: put holdfast run "
            "directly before python, torchrun, accelerate launch or deepspeed (--no-python, without --protect, runs it)"
        )
    if not is_local and (interpreter := _INTERPRETER.match(_head(path))):
        _check_environment(name, os.fsdecode(interpreter[1]), command.environment)
    return replace(command, program=(path, *arguments))


def _head(path: str) -> bytes:
    try:
        if not os.path.isfile(path):
            return b""
        with open(path, "rb") as file:
            return file.read(HEAD_BYTES)
    except OSError:
        return b""  # running the script reports the error


def _is_python_source(path: str) -> bool:
    """False only for a file that is certainly something else: a binary, or a script for another interpreter."""
    head = _head(path)
    if path.endswith(".py") or _INTERPRETER.match(head):
        return True
    is_shell = re.match(rb"#!.*\b(ba|da|z|k|c|tc|fi)?sh\b", head) is not None and b"'''" not in head
    return not (is_shell or head.startswith(b"\x7fELF") or path.endswith((".sh", ".bash")))


def _imports_launcher(path: str) -> bool:
    """Whether a script that is named like a launcher is one."""
    return re.search(rb"\b(torch\.distributed|accelerate\.commands|deepspeed\.launcher)\b", _head(path)) is not None


def _check_environment(name: str, interpreter: str, environment: Mapping[str, str]) -> None:
    """Refuse a program of another Python environment, because the ranks run in this one."""
    if os.path.dirname(interpreter) == os.path.dirname(sys.executable) and _same_file(interpreter, sys.executable):
        return
    ask = [interpreter, "-c", "import sysconfig; print(sysconfig.get_path('purelib'))"]
    try:
        answer = subprocess.run(ask, env=environment, capture_output=True, text=True, timeout=PROBE_S, check=True)
    except OSError, subprocess.SubprocessError:
        raise ConfigError(f"{name} cannot be run, because {interpreter} does not start") from None
    if not any(_same_file(answer.stdout.strip(), folder) for folder in sys.path):
        raise ConfigError(
            f"{name} belongs to another Python environment ({interpreter}) than Holdfast ({sys.executable}): install "
            "Holdfast in that environment, and use its holdfast command"
        )


def _same_file(one: str, other: str) -> bool:
    return os.path.realpath(one) == os.path.realpath(other)


def _without_interpreter(command: UserCommand) -> UserCommand:
    """Remove `python` and its options, which become variables. Ranks are always unbuffered."""
    words, options = list(command.program[1:]), list[tuple[str, str]]()
    try:
        # Each word is parsed alone, because everything after the module's name belongs to the module.
        while words and words[0].startswith("-") and "-m" not in dict(options):
            count = 2 if re.fullmatch(r"-[uBO]*[mW]", words[0]) else 1
            options += getopt.getopt(words[:count], "uBOm:W:")[0]
            del words[:count]
    except getopt.GetoptError as error:
        raise ConfigError(
            f"python: {error.msg}; behind holdfast run it accepts -u, -B, -O and -W, then a script or -m MODULE"
        ) from None
    given, environment = dict(options), dict(command.environment)
    if "-B" in given:
        environment["PYTHONDONTWRITEBYTECODE"] = "1"
    if "-O" in given:
        environment["PYTHONOPTIMIZE"] = str(options.count(("-O", "")))
    if filters := [value for name, value in options if name == "-W"]:
        environment["PYTHONWARNINGS"] = ",".join(filter(None, [environment.get("PYTHONWARNINGS"), *filters]))
    program = (given["-m"], *words) if "-m" in given else tuple(words)
    return replace(command, program=program, is_module="-m" in given, environment=environment)


# ---- launchers ---------------------------------------------------------------------------------------------


def _probe(launcher: str, arguments: Sequence[str], environment: Mapping[str, str]) -> tuple[list[str], dict[str, str]]:
    """Ask a launcher for its job, as torchrun's arguments and an environment.

    It runs in another process, because importing it may initialise a GPU.
    """
    command = [sys.executable, "-P", "-m", PROBE, launcher, *arguments]
    try:
        probe = subprocess.run(command, env=environment, capture_output=True, timeout=PROBE_S, check=False)
    except subprocess.TimeoutExpired:
        raise ConfigError(f"{launcher} has not started a job within {PROBE_S:g} s") from None
    output = probe.stderr.decode(errors="replace")
    if probe.returncode:
        reason = output.strip().rpartition("\n")[2].rpartition(": error: ")[2]
        raise ConfigError(f"{launcher}: {reason or f'exit code {probe.returncode}'}")
    print(output, end="", file=sys.stderr)
    if not probe.stdout:
        raise ConfigError(f"{launcher} ended without starting a job")
    argv, variables = json.loads(probe.stdout)
    return argv, variables
