"""Time `holdfast ckpt` and DeepSpeed's tools on the same checkpoints, for `holdfast bench compare`.

The state is that of an 84 M parameter GPT trained with AdamW in bf16, as two DeepSpeed ranks save it: 1.01 GB of master
weights and optimizer state, and 0.17 GB of weights. Commands are timed from fork to exit, including imports, and take
turns in each round. Sources are in the page cache, and no dirty pages remain when a command starts. Outputs are
compared bit for bit. Holdfast writes checksums and calls fsync; DeepSpeed's tools do neither.
"""

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from holdfast.benchmarks.checkpoint import fixtures
from holdfast.benchmarks.harness.launch import HOLDFAST
from holdfast.ckpt.formats import open_any
from holdfast.ckpt.universal.read import Reader

COMMAND = Path(sys.executable).with_name("holdfast")
OURS = (*([str(COMMAND)] if COMMAND.exists() else HOLDFAST), "ckpt")
Commands = Mapping[Path, Callable[[Path], float]]
"""For each target, the function that writes it and returns its seconds."""


@dataclass(frozen=True)
class Setting:
    """The working folder, the number of rounds, and the interpreter that has DeepSpeed."""

    work: Path
    rounds: int
    deepspeed: Path

    def command(self, *words: str | Path) -> float:
        """Time a `holdfast ckpt` command."""
        return self._timed([*OURS, *words], Path(sys.executable))

    def tool(self, *words: str | Path) -> float:
        """Time one of DeepSpeed's tools."""
        return self._timed([self.deepspeed, *words], self.deepspeed)

    def _timed(self, command: list[str | Path], python: Path) -> float:
        began_s = time.perf_counter()
        done = subprocess.run(command, env=fixtures.environment(python), cwd=self.work, capture_output=True, text=True)
        if done.returncode:
            raise RuntimeError(f"{done.stdout}{done.stderr}")
        return time.perf_counter() - began_s


def warm(path: Path) -> None:
    """Read all files under `path` into the page cache."""
    buffer = memoryview(bytearray(4 << 20))
    for file in sorted(path.rglob("*")) if path.is_dir() else [path]:
        if file.is_file():
            with open(file, "rb", buffering=0) as source:
                while source.readinto(buffer):
                    pass


def settle(*gone: Path) -> None:
    """Remove earlier outputs, and flush all dirty pages."""
    for path in gone:
        shutil.rmtree(path) if path.is_dir() else path.unlink(missing_ok=True)
    os.sync()


def in_turns(setting: Setting, source: Path, commands: Commands) -> list[list[float]]:
    """Run each command in each round, and return the seconds of each. The last round's outputs remain."""
    seconds: dict[Path, list[float]] = {target: [] for target in commands}
    for _ in range(setting.rounds):
        for target, command in commands.items():
            warm(source)
            settle(target)
            seconds[target].append(command(target))
    return list(seconds.values())


def to_universal(setting: Setting, source: Path, target: Path) -> float:
    """Run ds_to_universal with its defaults: 4 workers extract and 2 merge."""
    words = ["--inject_missing_state", "--input_folder", source / "step", "--output_folder", target]
    return setting.tool("-m", "deepspeed.checkpoint.ds_to_universal", *words)


def same(one: Path, other: Path, names: Mapping[str, str]) -> None:
    """Exit unless every state in `names` is bit-identical in both checkpoints, which may have different formats."""
    with Reader(open_any(one)) as a, Reader(open_any(other)) as b:
        pairs = [key for key in a.checkpoint.states if key[1] in names]
        assert pairs, "nothing to compare"
        for name, state in pairs:
            if bytes(a.read(name, state)) != bytes(b.read(name, names[state])):
                raise SystemExit(f"outputs differ: {name} {state}")


def convert(setting: Setting) -> list[list[float]]:
    """The seconds in which Holdfast and ds_to_universal convert a ZeRO-2 checkpoint."""
    source = fixtures.deepspeed(setting.work, setting.deepspeed, 2)
    ours = setting.work / "converted"
    theirs = setting.work / "universal"
    theirs.mkdir(exist_ok=True)
    commands: Commands = {
        ours: lambda target: setting.command("convert", source, target),
        theirs / "step": lambda target: to_universal(setting, source, target),
    }
    seconds = in_turns(setting, source, commands)
    same(theirs, ours, {state: state for state in fixtures.STATES})
    settle(*commands)
    return seconds


def export(setting: Setting) -> list[list[float]]:
    """The seconds in which Holdfast and zero_to_fp32 export the weights of a ZeRO-3 checkpoint."""
    source = fixtures.deepspeed(setting.work, setting.deepspeed, 3)
    ours = setting.work / "exported"
    theirs = setting.work / "exported-peer"
    commands: Commands = {
        # zero_to_fp32 writes the master weights, so export the same bytes.
        ours: lambda target: setting.command("export", source, target, "--masters"),
        theirs: lambda target: setting.tool(source / "zero_to_fp32.py", source, target, "--safe_serialization"),
    }
    seconds = in_turns(setting, source, commands)
    same(theirs, ours, {"weight": "weight"})
    settle(*commands)
    return seconds
