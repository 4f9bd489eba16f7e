"""Describes the public surface of the installed `holdfast`, and compares it with the pinned one in surface.json.

    python tests/compatibility/surface.py        record additions; refuses if anything pinned is gone or has changed

The surface is a flat table of facts for each section. Facts are collected the way a program would meet them: by public
import path, through the console script, and from real output. No internal module is named here, so files may move.
"""

import argparse
import contextlib
import dataclasses
import enum
import importlib
import inspect
import io
import json
import os
import re
import runpy
import shutil
import signal
import subprocess
import sys
import tempfile
import tomllib
import uuid
import warnings
from pathlib import Path
from unittest import mock

import holdfast

HERE = Path(__file__).parent
PIN = HERE / "surface.json"
STORED = HERE / "stored" / "39506fa"
SCRIPT = tomllib.loads((HERE.parents[1] / "pyproject.toml").read_text())["project"]["scripts"]["holdfast"]
COMMAND = [sys.executable, "-c", "import sys, {0}; sys.exit({0}.{1}())".format(*SCRIPT.split(":"))]
popen = subprocess.Popen
"""Starts the jobs. The test forks them instead."""
REQUIRES = " requires"
"""Suffix of the facts that list required arguments. Such a list may shrink, and must not grow."""

DOCUMENTED = {
    "holdfast.accelerate": ["protect"],
    "holdfast.ckpt.tensors": ["load"],
    "holdfast.dcp": ["Reader", "Writer", "saved"],
    "holdfast.lightning": ["fit"],
    "holdfast.runtime.trainer": ["Step"],
    "holdfast.transformers": ["train"],
}
"""Public names that the manual introduces and no `__all__` lists."""
ERROR_MODULES = ("holdfast.proto.errors", "holdfast.ckpt.universal.errors")
FROZEN = ("holdfast.ckpt.memory.", "holdfast.ckpt.parity.")
"""Internal packages. What earlier releases have pinned of them stays, and nothing is added."""


def violations(pinned, current):
    """One line for each pinned fact that no longer holds."""
    found = []
    for key, value in pinned.items():
        if key not in current:
            found.append(f"removed: {key}")
        elif not set(current[key]) <= set(value) if key.endswith(REQUIRES) else current[key] != value:
            found.append(f"changed: {key}: {value!r} became {current[key]!r}")
    return found


def sources():
    """Module name and text of every source file of the package."""
    root = Path(holdfast.__path__[0])
    for folder, _, names in os.walk(root, followlinks=True):
        for path in (Path(folder, name) for name in names if name.endswith(".py")):
            parts = ("holdfast", *path.relative_to(root).with_suffix("").parts)
            if "public" not in parts:  # the same files as `holdfast` itself
                yield ".".join(parts).removesuffix(".__init__"), path.read_text(encoding="utf-8")


def is_plain(value):
    return value is None or type(value) in (bool, int, float, str)


# ---- Python names and signatures ----------------------------------------------------------------------------


def signature_facts(name, function):
    facts = {f"{name}(){REQUIRES}": []}
    for position, parameter in enumerate(inspect.signature(function).parameters.values()):
        if parameter.name in ("self", "cls"):
            continue
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            facts[f"{name}({'*' if parameter.kind is parameter.VAR_POSITIONAL else '**'})"] = True
            continue
        if parameter.kind is not parameter.KEYWORD_ONLY:
            facts[f"{name}({parameter.name}) position"] = position
        if parameter.kind is not parameter.POSITIONAL_ONLY:
            facts[f"{name}({parameter.name}=)"] = True
        if parameter.default is parameter.empty:
            facts[f"{name}(){REQUIRES}"].append(parameter.name)
        elif is_plain(parameter.default):
            facts[f"{name}({parameter.name}) default"] = repr(parameter.default)
    return facts


def object_facts(name, value):
    facts = {name: True}
    if inspect.isclass(value) and issubclass(value, enum.Enum):
        return facts | {f"{name}.{member.name}": member.value for member in value}
    if inspect.isclass(value) and issubclass(value, BaseException):
        facts |= {f"{name} is a {base.__name__}": True for base in value.__mro__[1:-2]}
        return facts | {f"{name}.{a}": getattr(value, a) for a in ("effect", "handled_by") if hasattr(value, a)}
    if inspect.isclass(value) or inspect.isfunction(value):
        facts |= signature_facts(name, value)
    if inspect.isclass(value):
        members = {member for base in value.__mro__ if base.__module__.startswith("holdfast") for member in vars(base)}
        members |= {field.name for field in dataclasses.fields(value)} if dataclasses.is_dataclass(value) else set()
        for member in sorted(member for member in members if not member.startswith("_")):
            facts[f"{name}.{member}"] = True
            if inspect.isroutine(getattr(value, member, None)):
                facts |= signature_facts(f"{name}.{member}", getattr(value, member))
    return facts


def python_names():
    exported = dict(DOCUMENTED)
    for name, text in sources():
        if re.search(r"^(__all__|install_aliases\()", text, re.MULTILINE):
            exported[name] = [*exported.get(name, ()), *importlib.import_module(name).__all__]
    for name in ERROR_MODULES:
        members = inspect.getmembers(importlib.import_module(name), inspect.isclass)
        exported[name] = [member for member, value in members if issubclass(value, BaseException)]
    with mock.patch.dict(sys.modules, ray=mock.MagicMock()):  # an optional dependency
        facts = object_facts("holdfast.ray.launch", runpy.run_module("holdfast.ray")["launch"])
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        for module, names in exported.items():
            for name in names:
                facts |= object_facts(f"{module}.{name}", getattr(importlib.import_module(module), name))
    return facts


# ---- commands and flags -------------------------------------------------------------------------------------


def call(*argv):
    """Exit code and standard output of `holdfast ARGV`, run in this process."""
    module, _ = SCRIPT.split(":")
    output = io.StringIO()
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(io.StringIO()):
        try:
            code = importlib.import_module(module).main([str(word) for word in argv])
        except SystemExit as stop:
            code = stop.code
    return code, output.getvalue()


def subcommands(*argv):
    listing = re.search(r"^(?:commands|verbs):\n((?:  .*\n)+)", call(*argv, "--help")[1], re.MULTILINE)
    return re.findall(r"^  (\S+)", listing[1], re.MULTILINE) if listing else []


def parser_of(*argv):
    """The parser whose help `holdfast ARGV --help` prints, or None if the command only lists subcommands."""
    with mock.patch.object(argparse.ArgumentParser, "print_help", autospec=True) as printed:
        call(*argv, "--help")
    return printed.call_args.args[0] if printed.called else None


def parser_facts(name, parser, inherited):
    facts = {f"{name}{REQUIRES}": []}
    positionals = [action for action in parser._actions if not action.option_strings]
    for action in parser._actions:
        for label in action.option_strings or [f"argument {positionals.index(action)}"]:
            if label in inherited:
                continue
            key = f"{name} {label}"
            facts[key] = "no value" if action.nargs == 0 else "several" if action.nargs in ("*", "+") else "value"
            facts |= {f"{key} choice {choice}": True for choice in action.choices or ()}
            if is_plain(action.default) and action.default and action.default != argparse.SUPPRESS:
                facts[f"{key} default"] = action.default
            if action.required:
                facts[f"{name}{REQUIRES}"].append(label)
    return facts


def flags():
    from torch.distributed.run import get_args_parser

    torchrun = {flag for action in get_args_parser()._actions for flag in action.option_strings}
    facts = {}
    for argv in [*([name] for name in subcommands()), *(["ckpt", verb] for verb in subcommands("ckpt"))]:
        name, parser = " ".join(["holdfast", *argv]), parser_of(*argv)
        facts[name] = True
        if parser is not None:
            facts |= parser_facts(name, parser, torchrun if argv == ["run"] else {"-h", "--help"})
    own = {flag for action in parser_of("run")._actions for flag in action.option_strings}
    return facts | {"holdfast run takes every flag of torchrun": torchrun <= own}


# ---- output and exit codes ----------------------------------------------------------------------------------


def json_facts(name, value):
    """The path of every field, and its type unless it is null."""
    if isinstance(value, dict):
        nested = [json_facts(f"{name}.{key}", item) for key, item in value.items()]
    elif isinstance(value, list):
        nested = [json_facts(f"{name}[]", item) for item in value]
    else:
        kind = {bool: "boolean", int: "number", float: "number", str: "string"}.get(type(value))
        return {name: True} | ({f"{name} is a {kind}": True} if kind else {})
    return {name: True} | {key: fact for facts in nested for key, fact in facts.items()}


def damaged_copies(folder):
    """Copies of a stored checkpoint in `folder`: intact, with a changed byte, and with a file missing."""
    copies = [folder / name for name in ("good", "corrupt", "incomplete")]
    for copy in copies:
        shutil.copytree(STORED / "checkpoints" / "step-00000004", copy)
    weights = next(copies[1].glob("weights/*.safetensors"))
    data = weights.read_bytes()
    weights.write_bytes(data[:-4] + bytes([data[-4] ^ 1]) + data[-3:])
    next(copies[2].glob("optim/*.safetensors")).unlink()
    return copies


def json_fields():
    with tempfile.TemporaryDirectory() as name:
        out = Path(name)
        good, corrupt, _ = damaged_copies(out)
        commands = {
            "ckpt inspect": [good, "--tensors"],
            "ckpt verify": [corrupt],
            "ckpt diff": [good, corrupt, "--no-verify"],
            "ckpt convert": [good, out / "converted"],
            "ckpt convert --dry-run": [good, out / "unwritten"],
            "ckpt reshard": [good, out / "resharded", "--to", "dcp:dp=2", "--allow-lossy"],
            "ckpt export": [good, out / "exported"],
            "ckpt adopt": [out / "exported"],
            "ckpt slice": [good, "--rank", 0, "--world", 2, "--out", out / "slice.safetensors"],
            "ckpt merge": [good, STORED / "archive", "--out", out / "merged"],
            "ckpt prune": [good, out / "pruned"],
            "ckpt prune --keep-last 1 --dry-run": [STORED / "checkpoints"],
            "ckpt repair": [corrupt, "--from", good],
            "plan": ["--layers", 8, "--stages", 2, "--replicas", 2, "--lost", 1],
            "advise": ["--hosts", 4, "--state", "8G", "--step", "2s", "--host-failures", 3],
            "report": [STORED / "run"],
            "doctor": ["--no-jobs"],
        }
        facts = {}
        for command, arguments in commands.items():
            _, output = call(*command.split(), *arguments, "--json")
            facts |= json_facts(f"{command}: ", json.loads(output)) if output else {}
        facts = {key: fact for key, fact in facts.items() if ".checks[].hosts[]." not in key}  # these vary by machine
        if call("export", STORED / "run", "--csv", out / "steps.csv")[0] == 0:
            columns = (out / "steps.csv").read_text().splitlines()[0].split(",")
            facts |= {f"export --csv: column {index}": column for index, column in enumerate(columns)}
    return facts


class _Unsafe:
    def __reduce__(self):
        return print, ("a checkpoint ran code",)


def exit_codes():
    import torch

    with tempfile.TemporaryDirectory() as name:
        out = Path(name)
        good, corrupt, incomplete = damaged_copies(out)
        torch.save(_Unsafe(), out / "unsafe.pt")
        commands = {
            "help": ["--help"],
            "unknown command": ["no-such-command"],
            "run: unknown flag": ["run", "--no-such-flag", "train.py"],
            "report: no such run": ["report", out / "absent"],
            "ckpt: intact": ["ckpt", "verify", good],
            "ckpt: equal": ["ckpt", "diff", good, good],
            "ckpt: corrupt": ["ckpt", "verify", corrupt],
            "ckpt: different": ["ckpt", "diff", good, corrupt, "--no-verify"],
            "ckpt: usage": ["ckpt", "verify"],
            "ckpt: incomplete": ["ckpt", "verify", incomplete],
            "ckpt: mapping": ["ckpt", "convert", good, out / "mapped", "--layout", "gpt2"],
            "ckpt: unsafe": ["ckpt", "inspect", out / "unsafe.pt"],
            "ckpt: storage": ["ckpt", "convert", good, out / ("long" * 100)],
            "ckpt: lossy": ["ckpt", "convert", good, out / "lossy", "--to", "hf"],
        }
        return {situation: call(*argv)[0] for situation, argv in commands.items()}


def environment_variables():
    return {name: True for _, text in sources() for name in re.findall(r"[\"'](HOLDFAST_[A-Z_]+)[\"']", text)}


# ---- real jobs ----------------------------------------------------------------------------------------------

JOB = """
import json, os, subprocess, sys, torch
from holdfast.runtime import Trainer

ending, command = sys.argv[1], json.loads(sys.argv[2])
assert ending != "failed"
trainer = Trainer(
    layers=[torch.nn.Linear(2, 2)], loss=torch.nn.functional.mse_loss, optimizer=lambda p: torch.optim.SGD(p, lr=0.1),
    data=[(torch.ones(2), torch.ones(2))] * 4, microbatch_size=1, microbatches=1,
)
for step in trainer.steps(until=10**9 if ending == "stopped" else 20):
    if step.run().step == 18:
        if ending == "finished":
            status = subprocess.check_output([*command, "status", "--json", "--job", os.environ["HOLDFAST_JOB"]])
            print("seen", json.dumps({"status": json.loads(status), "environment": list(os.environ)}), flush=True)
        else:
            print("seen {}", flush=True)
"""
EVENTS = {"rank_started", "fence", "formed", "rank_lost", "recovery", "checkpoint_written", "rank_finished", "exit"}
"""Events that every run of the job writes, however it is timed."""


def clean_environment():
    return {key: value for key, value in os.environ.items() if not key.startswith("HOLDFAST_")} | {
        "HOLDFAST_REPORT": "0"
    }


def run_job(folder, ending, *options):
    """The exit code of a job that ends in this way, and what its script printed after "seen"."""
    (folder / "job.py").write_text(JOB)
    names = ["--job-id", f"surface-{uuid.uuid4().hex}", "--log-dir", ending, "--checkpoint-dir", f"{ending}-saved"]
    launcher = [sys.executable, "-m", SCRIPT.partition(":")[0], "run"]
    argv = [*launcher, "--standbys", "1", *names, *options, "job.py", ending, json.dumps(COMMAND)]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL, "text": True}
    with popen(argv, cwd=folder, env=clean_environment(), **pipes) as job:
        seen = next((json.loads(line[5:]) for line in job.stdout if line.startswith("seen ")), {})
        if ending == "stopped":
            job.send_signal(signal.SIGTERM)
        job.communicate()
    return job.returncode, seen


def jobs():
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        code, seen = run_job(folder, "finished", "--faults", "rank=0,step=3,at=backward:0,kind=kill")
        facts = {"exit code: finished": code} | json_facts("status: ", seen.get("status", {}))
        facts |= {f"a rank has {name}": True for name in seen.get("environment", ()) if name.startswith("HOLDFAST_")}
        facts.pop("a rank has HOLDFAST_MEMORY", None)  # only where /dev/shm has room
        for event in map(json.loads, (folder / "finished" / "events.jsonl").read_text().splitlines()):
            if event["event"] in EVENTS:
                sources_left_out = {key: {} if key == "sources" else value for key, value in event.items()}
                facts |= json_facts(f"event {event['event']}: ", sources_left_out)
        facts["exit code: stopped"] = run_job(folder, "stopped")[0]
        return facts | {"exit code: failed": run_job(folder, "failed", "--max-restarts", "0")[0]}


SECTIONS = {f.__name__: f for f in (python_names, flags, json_fields, exit_codes, environment_variables, jobs)}


def facts_to_pin(pinned, current):
    return {key: value for key, value in current.items() if key in pinned or not key.startswith(FROZEN)}


def record():
    pinned = json.loads(PIN.read_text())
    current = {name: facts_to_pin(pinned.get(name, {}), collect()) for name, collect in SECTIONS.items()}
    broken = [line for name in SECTIONS for line in violations(pinned.get(name, {}), current[name])]
    if broken:
        sys.exit("\n".join([*broken, "nothing was recorded: restore these first (docs/reference/compatibility.md)"]))
    PIN.write_text(json.dumps(current, indent=0, sort_keys=True) + "\n")
    print(f"recorded {sum(len(current[name]) - len(pinned.get(name, {})) for name in SECTIONS)} additions")


if __name__ == "__main__":
    record()
