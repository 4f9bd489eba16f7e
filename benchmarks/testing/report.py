"""Output of the benchmarks and the long campaigns: JSON lines, result files and Markdown tables.

A result file holds JSON lines. Each run starts with a `{"run": {...}}` line that records its command, date, commit and
hardware, followed by the lines that the run printed. A new run replaces an earlier run of the same command.
"""

import argparse
import contextlib
import importlib.metadata
import json
import os
import platform
import shlex
import statistics
import subprocess
import sys
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, Final, Self

OUTPUT_OPTIONS: Final = frozenset({"--results", "--markdown", "--out"})


def add_output_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that `BenchmarkReport.from_options` reads."""
    parser.add_argument("--results", type=Path, metavar="FILE", help="save the JSON lines, date and hardware in FILE")
    parser.add_argument("--markdown", type=Path, metavar="FILE", help="append the results to FILE as Markdown")


def spread(values: Iterable[float], digits: int = 3) -> dict[str, float]:
    """Return the median, minimum and maximum, rounded to `digits` decimals."""
    ordered = sorted(values)
    return {
        "median": round(statistics.median(ordered), digits),
        "min": round(ordered[0], digits),
        "max": round(ordered[-1], digits),
    }


def format_spread(values: dict[str, float], unit: str = "") -> str:
    """Format a result of `spread` as a table cell."""
    return f"{values['median']:g}{unit} ({values['min']:g}-{values['max']:g})"


def markdown(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Format a Markdown table."""
    body = [columns, ["---"] * len(columns), *rows]
    return "\n".join("| " + " | ".join(str(cell) for cell in row) + " |" for row in body)


def lines(path: Path) -> list[dict[str, Any]]:
    """Read a JSON-lines file that may not exist yet. A partially written line is skipped."""
    parsed = []
    for line in _text_lines(path):
        with contextlib.suppress(ValueError):
            parsed.append(json.loads(line))
    return parsed


def machine() -> str:
    """Describe this machine's processor, memory and software."""
    processors, sizes = _text_lines(Path("/proc/cpuinfo")), _text_lines(Path("/proc/meminfo"))
    model = next((line.split(":")[1].strip() for line in processors if line.startswith("model name")), "?")
    memory = next((int(line.split()[1]) >> 20 for line in sizes if line.startswith("MemTotal:")), 0)
    torch = importlib.metadata.version("torch")
    software = f"Linux {platform.release()}, Python {platform.python_version()}, torch {torch}"
    return f"{os.cpu_count()} x {model}, {memory} GiB; {software}"


def find_checkout(start: Path) -> Path | None:
    """Return the checkout of Holdfast's repository that contains `start`, if there is one."""
    folders = (start, *start.parents)
    return next((one for one in folders if (one / "benchmarks/results").is_dir() and (one / "tests").is_dir()), None)


class BenchmarkReport:
    """Prints the JSON lines of one run, and writes them to the requested files on `close`."""

    def __init__(self, title: str, *, results: Path | None = None, page: Path | None = None) -> None:
        self._title, self._results, self._page = title, results, page
        self._lines: list[str] = []
        self._tables: list[str] = []
        self._started, self._load = time.monotonic(), os.getloadavg()[0]

    @classmethod
    def from_options(cls, arguments: argparse.Namespace, title: str) -> Self:
        """Create a report for the options of `add_output_options`."""
        return cls(title, results=arguments.results, page=arguments.markdown)

    def line(self, value: dict[str, Any], *, quiet: bool = False) -> None:
        """Record a result, and print it as JSON unless `quiet`."""
        text = json.dumps(value)
        self._lines.append(text)
        if not quiet:
            print(text, flush=True)

    def table(self, columns: Sequence[str], rows: Sequence[Sequence[object]], note: str = "") -> None:
        """Record a table and the note below it for the Markdown file."""
        self._tables.append(f"{markdown(columns, rows)}\n\n{note}".strip())

    def _describe_run(self) -> dict[str, Any]:
        return {
            "command": _command(),
            "date": time.strftime("%Y-%m-%d"),
            "commit": commit_of(find_checkout(Path(__file__).resolve())),
            "hardware": machine(),
            "took_s": round(time.monotonic() - self._started),
            "load": [round(self._load, 2), round(os.getloadavg()[0], 2)],
        }

    def close(self) -> None:
        """Write the requested files."""
        self.save()
        if self._page is not None:
            run = self._describe_run()
            where = "{hardware}. {date}; {took_s} s; load before {load[0]}, after {load[1]}.".format(**run)
            code = ["\n".join(("```json", *self._lines, "```"))] if self._lines else []
            with self._page.open("a") as file:
                print(
                    f"## {self._title}", f"`{run['command']}`", where, *self._tables, *code, "", sep="\n\n", file=file
                )

    def save(self) -> None:
        """Write the lines so far to the result file, if there is one."""
        if (path := self._results) is None:
            return
        run = self._describe_run()
        retained, replaced = [], False
        for line in lines(path):
            if "run" in line:
                replaced = line["run"]["command"] == run["command"]
            if not replaced:
                retained.append(json.dumps(line))
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("".join(f"{line}\n" for line in (*retained, json.dumps({"run": run}), *self._lines)))


def _command() -> str:
    """Return this process's command line without the options that name output files."""
    spec = getattr(sys.modules["__main__"], "__spec__", None)
    program = ["-m", spec.name.removesuffix(".__main__")] if spec else [Path(sys.argv[0]).name]
    pairs = zip(sys.argv, sys.argv[1:], strict=False)
    words = [word for before, word in pairs if not {before, word.partition("=")[0]} & OUTPUT_OPTIONS]
    return shlex.join(["python", *program, *words])


def commit_of(checkout: Path | None) -> str | None:
    """Return a checkout's commit, with "-dirty" if anything but the results and the documentation has changed."""
    if checkout:
        with contextlib.suppress(OSError, subprocess.CalledProcessError):
            commit = subprocess.check_output(["git", "describe", "--always"], cwd=checkout, text=True).strip()
            diff = ["git", "diff", "--quiet", "HEAD", "--", ":!benchmarks/results", ":!docs", ":!README.md"]
            return f"{commit}-dirty" if subprocess.call(diff, cwd=checkout) else commit
    return None


def _text_lines(path: Path) -> list[str]:
    try:
        return path.read_text().splitlines()
    except FileNotFoundError:
        return []
