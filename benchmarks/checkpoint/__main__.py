"""Compare checkpoint conversion, adoption, export, resharding, saving, loading and verification with other tools.

The state is that of an 84 M parameter GPT trained with AdamW in bf16, as two DeepSpeed ranks save it: 1.01 GB of master
weights and optimizer state, and 0.17 GB of weights. Commands are timed from fork to exit, including imports, and take
turns in each round. CPU time is user plus system time, including children. Memory is the sampled sum of RSS (and of
PSS) over the process tree. Sources are in the page cache, and no dirty pages remain when a command starts. Outputs are
compared bit for bit.

Holdfast writes checksums and calls fsync; DeepSpeed's tools do not call fsync. `ratio` compares the defaults,
`ratio_durable` adds the time to fsync DeepSpeed's output, and `unsynced` uses Holdfast's --no-sync.

Prints one JSON line per comparison, then tables. A comparison whose baseline is not installed is reported and skipped.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from holdfast.benchmarks.checkpoint import fixtures, single_process
from holdfast.benchmarks.checkpoint.measure import Spent, durable, of, run, settle, warm
from holdfast.benchmarks.harness.launch import HOLDFAST
from holdfast.benchmarks.harness.rows import Line, exec_row, option, row
from holdfast.benchmarks.harness.timing import ratio
from holdfast.benchmarks.testing.ranks import run_ranks
from holdfast.benchmarks.testing.report import find_checkout, spread
from holdfast.ckpt.formats import open_any
from holdfast.ckpt.universal.read import Reader

COMMAND = Path(sys.executable).with_name("holdfast")
OURS = (*([str(COMMAND)] if COMMAND.exists() else HOLDFAST), "ckpt")
FIGURES = ("wall", "cpu", "rss", "sum_rss", "sum_pss")


class NotInstalled(Exception):
    """A comparison needs a package that is not installed."""


@dataclass(frozen=True)
class Setting:
    """The working folder, the number of rounds, the model scale, and the interpreter that has DeepSpeed."""

    work: Path
    rounds: int
    scale: int
    deepspeed: Path | None

    def peer(self, *beside: str) -> Path:
        """Return DeepSpeed's interpreter. Raises NotInstalled if there is none, or if it lacks a module of `beside`."""
        if self.deepspeed is None:
            raise NotInstalled("DeepSpeed is not installed; run `make bench-checkpoints` or pass --deepspeed-python")
        for module in beside:
            if not has(self.deepspeed, module):
                raise NotInstalled(f"{module} is not installed beside DeepSpeed, whose tool needs it")
        return self.deepspeed

    def command(self, *words: str | Path) -> Spent:
        """Measure a `holdfast ckpt` command."""
        environment = fixtures.environment(Path(sys.executable))
        return run([*OURS, *map(str, words)], log=self.work / "ours.log", env=environment, cwd=self.work)

    def tool(self, *words: str | Path) -> Spent:
        """Measure one of DeepSpeed's tools."""
        python = self.peer()
        environment = fixtures.environment(python)
        return run([str(python), *map(str, words)], log=self.work / "peer.log", env=environment, cwd=self.work)


def goal(value: float, limit: float, *, at_least: bool) -> Line:
    """Return a figure together with its goal and whether the goal is met."""
    met = value >= limit if at_least else value <= limit
    return {"value": round(value, 4), "goal": f"{'>=' if at_least else '<='} {limit:g}", "met": met}


def in_turns(setting: Setting, source: Path, commands: Mapping[Path, Callable[[Path], Spent]]) -> list[list[Spent]]:
    """Run each command in each round, with its target as the argument. The last round's outputs remain."""
    spent: dict[Path, list[Spent]] = {target: [] for target in commands}
    for _ in range(setting.rounds):
        for target, command in commands.items():
            warm(source)
            settle(target)
            spent[target].append(replace(command(target), sync_s=durable(target)))
    return list(spent.values())


def compare(ours: list[Spent], theirs: list[Spent]) -> Line:
    """Summarize two commands that ran in turns."""
    line: Line = {
        "ours": {what: of(ours, what) for what in FIGURES},
        "peer": {what: of(theirs, what) for what in FIGURES},
    }
    mine, others = [one.wall for one in ours], [one.wall for one in theirs]
    line["ratio"] = ratio(others, mine)
    line["ratio_durable"] = ratio([turn.wall + turn.sync_s for turn in theirs], mine)
    line["share"] = {
        what: round(line["ours"][what]["median"] / line["peer"][what]["median"], 4)
        for what in FIGURES
        if line["peer"][what]["median"]
    }
    return line


# ---- DeepSpeed's checkpoints ----------------------------------------------------------------------------------


def to_universal(setting: Setting, source: Path, target: Path) -> Spent:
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


def convert(setting: Setting) -> Iterator[Line]:
    source = fixtures.deepspeed(setting.work, setting.peer(), 2, setting.scale)
    work = setting.work
    (work / "universal").mkdir(exist_ok=True)
    commands: dict[Path, Callable[[Path], Spent]] = {
        work / "converted": lambda target: setting.command("convert", source, target),
        work / "unsynced": lambda target: setting.command("convert", source, target, "--no-sync"),
        work / "adopted": lambda target: setting.command("adopt", source, "--out", target),
        work / "digested": lambda target: setting.command("adopt", source, "--digest", "--out", target),
        work / "universal/step": lambda target: to_universal(setting, source, target),
    }
    converted, unsynced, adopted, digested, peer = in_turns(setting, source, commands)
    for name in ("converted", "unsynced"):
        same(work / "universal", work / name, {state: state for state in fixtures.STATES})
    settle(*commands)
    line = compare(converted, peer)
    line["unsynced"] = compare(unsynced, peer)
    line["goals"] = {
        "wall, neither waits for the disk": goal(line["unsynced"]["ratio"]["ratio"], 5, at_least=True),
        "wall, we alone wait for it": goal(line["ratio"]["ratio"], 5, at_least=True),
        "cpu": goal(line["share"]["cpu"], 0.2, at_least=False),
        "memory": goal(line["share"]["sum_rss"], 0.05, at_least=False),
    }
    yield {"claim": "ZeRO-2 to universal, against ds_to_universal", **line}
    line = compare(adopted, peer)
    line["with_digests"] = compare(digested, peer)
    line["goals"] = {"wall": goal(line["ratio"]["ratio"], 50, at_least=True)}
    yield {"claim": "adopt ZeRO-2 (index only), against ds_to_universal", **line}


def flat(setting: Setting) -> Iterator[Line]:
    """Measure how conversion memory grows from scale 1 to 4, on DeepSpeed-format files written by Holdfast."""
    sources = {scale: fixtures.emitted(setting.work, scale) for scale in (1, 4)}
    spent: dict[int, list[Spent]] = {scale: [] for scale in sources}
    target = setting.work / "converted"
    for _ in range(setting.rounds):
        for scale, source in sources.items():
            warm(source)
            settle(target)
            spent[scale].append(setting.command("convert", source, target))
    settle(target)
    sizes = {f"scale {scale}": {what: of(rounds, what) for what in FIGURES} for scale, rounds in spent.items()}
    grown = (sizes["scale 4"]["rss"]["median"] - sizes["scale 1"]["rss"]["median"]) * 1e6
    added = warm(sources[4]) - warm(sources[1])
    yield {
        "claim": "memory of ZeRO-2 to universal when the model grows 4x",
        "sizes": sizes,
        # Only names, offsets and checksums stay in memory: a few bytes per kilobyte of the model.
        "goals": {"memory per byte added": goal(grown / added, 0.005, at_least=False)},
    }


def export(setting: Setting) -> Iterator[Line]:
    python = setting.peer("safetensors", "huggingface_hub")
    source = fixtures.deepspeed(setting.work, python, 3, setting.scale)
    ours, theirs = setting.work / "exported", setting.work / "exported-peer"
    commands: dict[Path, Callable[[Path], Spent]] = {
        # zero_to_fp32 writes the master weights, so export the same bytes.
        ours: lambda target: setting.command("export", source, target, "--masters"),
        theirs: lambda target: setting.tool(source / "zero_to_fp32.py", source, target, "--safe_serialization"),
    }
    line = compare(*in_turns(setting, source, commands))
    same(theirs, ours, {"weight": "weight"})
    settle(ours, theirs)
    line["goals"] = {"wall": goal(line["ratio"]["ratio"], 3, at_least=True)}
    yield {"claim": "ZeRO-3 to Hugging Face, against zero_to_fp32", **line}


# ---- loads and saves of a job ---------------------------------------------------------------------------------


def reshard(setting: Setting) -> Iterator[Line]:
    saved, ours = fixtures.dcp(setting.work)
    warm(saved)
    warm(ours)
    options = {"folder": str(saved), "ours": str(ours), "rounds": setting.rounds}
    rows = run_ranks("holdfast.benchmarks.checkpoint.rank:load", 4, options)[0]
    for dim in (0, 1):
        line: Line = {}
        walls: dict[str, list[float]] = {}
        for side in ("dcp", "same_files", "ours"):
            mine = [turn for turn in rows if (turn["dim"], turn["side"]) == (dim, side)]
            walls[side] = [turn["wall"] for turn in mine]
            line[side] = {what: spread([turn[what] for turn in mine], 4) for what in ("wall", "cpu", "amplification")}
        # Along dim 0 both read the files that DCP wrote. Along dim 1 Holdfast reads and verifies its own tiled files.
        mine_is = "same_files" if dim == 0 else "ours"
        line["ratio"] = ratio(walls["dcp"], walls[mine_is])
        line["ratio_verified"] = ratio(walls["dcp"], walls["ours"])
        share = statistics.median(walls[mine_is]) / statistics.median(walls["dcp"])
        amplification = line[mine_is]["amplification"]["median"]
        line["goals"] = {
            "wall": goal(share, 0.5, at_least=False),
            "amplification": goal(amplification, 1.05 if dim == 0 else 1.25, at_least=False),
        }
        yield {"claim": f"resharded load from 2 to 4 ranks along dim {dim}, against dcp.load", **line}


def save(setting: Setting) -> Iterator[Line]:
    spent = single_process.measure("save", setting.work, setting.rounds)
    line: Line = {side: spread(seconds, 4) for side, seconds in spent.items()}
    ratios = {f"over_{peer}": ratio(spent[peer], spent["ours"]) for peer in ("safetensors", "torch", "dcp", "bare")}
    goals = {
        "safetensors": goal(ratios["over_safetensors"]["ratio"], 1.0, at_least=True),
        "dcp": goal(ratios["over_dcp"]["ratio"], 2.0, at_least=True),
    }
    yield {"claim": "save of 0.5 GB with digests and fsync", "seconds": line, **ratios, "goals": goals}


def load(setting: Setting) -> Iterator[Line]:
    spent = single_process.measure("load", setting.work, setting.rounds)
    line: Line = {side: spread(seconds, 4) for side, seconds in spent.items()}
    ratios = {f"over_{peer}": ratio(spent[peer], spent["ours"]) for peer in ("torch", "safetensors", "dcp", "bare")}
    ratios["two_jobs_over_torch"] = ratio(spent["torch"], spent["ours_2_jobs"])
    ratios["in_place_over_torch"] = ratio(spent["torch_in_place"], spent["ours_in_place"])
    goals = {
        "torch, 2 threads": goal(ratios["two_jobs_over_torch"]["ratio"], 1.5, at_least=True),
        "torch, into a model": goal(ratios["in_place_over_torch"]["ratio"], 1.5, at_least=True),
    }
    yield {"claim": "full verified load of 0.5 GB, warm", "seconds": line, **ratios, "goals": goals}


def verify(setting: Setting) -> Iterator[Line]:
    spent = single_process.measure("verify", setting.work, setting.rounds)
    line: Line = {side: spread(seconds, 4) for side, seconds in spent.items()}
    goals = {}
    for jobs in (1, 2):
        raw = [side for side in spent if side.startswith(f"bare_{jobs}_")]
        best = min(raw, key=lambda side: statistics.median(spent[side]))
        speed = ratio(spent[best], spent[f"ours_{jobs}"])
        line[f"share_of_bare_{jobs}"] = {"of": best, **speed}
        goals[f"{jobs} thread{'s' * (jobs > 1)}"] = goal(speed["ratio"], 0.8, at_least=True)
    yield {"claim": "verify --full of 0.5 GB, against bare reads, warm", "seconds": line, "goals": goals}


CLAIMS: dict[str, Callable[[Setting], Iterator[Line]]] = {
    "convert": convert,
    "flat": flat,
    "export": export,
    "reshard": reshard,
    "save": save,
    "load": load,
    "verify": verify,
}


# ---- the command ----------------------------------------------------------------------------------------------


def has(python: str | Path, module: str) -> bool:
    """Return whether the interpreter exists and can find the module."""
    probe = f"import importlib.util, sys; sys.exit(importlib.util.find_spec({module!r}) is None)"
    with contextlib.suppress(OSError):
        return subprocess.run([python, "-c", probe], check=False, capture_output=True).returncode == 0
    return False


def python_with_deepspeed(given: str) -> Path | None:
    """Find DeepSpeed in the given interpreter, or else in this one or in that of `make interop`."""
    checkout = find_checkout(Path.cwd()) or Path.cwd()
    places = [given] if given else [sys.executable, str(checkout / ".venv/interop/bin/python")]
    return next((Path(place) for place in places if has(place, "deepspeed")), None)


@row(
    option("--only", nargs="+", choices=sorted(CLAIMS), default=list(CLAIMS), metavar="CLAIM"),
    option("--rounds", type=int, default=5),
    option(
        "--scale",
        type=int,
        choices=(1, 4),
        default=1,
        help="model size for convert and export: 84 M or 336 M parameters",
    ),
    option("--work", type=Path, help="keep the fixtures in this folder instead of a temporary one"),
    option("--deepspeed-python", default="", metavar="PYTHON", help="an interpreter that has DeepSpeed"),
    option("--out", type=Path, help="also write the JSON lines to this file"),
)
def main(arguments: argparse.Namespace) -> Iterator[Line]:
    lines: list[Line] = []
    with contextlib.ExitStack() as stack:
        work = arguments.work or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="holdfast-checkpoints-")))
        work.mkdir(parents=True, exist_ok=True)
        python = python_with_deepspeed(arguments.deepspeed_python)
        setting = Setting(work.resolve(), arguments.rounds, arguments.scale, python)
        for name in arguments.only:
            try:
                for line in CLAIMS[name](setting):
                    lines.append({"benchmark": "checkpoints", "rounds": setting.rounds, "scale": setting.scale, **line})
                    yield lines[-1]
            except NotInstalled as reason:
                lines.append({"benchmark": "checkpoints", "claim": name, "skipped": str(reason)})
                yield lines[-1]
    if arguments.out:
        arguments.out.write_text("".join(json.dumps(line) + "\n" for line in lines))


if __name__ == "__main__":
    exec_row("checkpoints")
