"""Rewrites the tables of docs/performance.md that compare with torchrun, from the newest recorded runs."""

import re
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from holdfast.benchmarks.harness.rows import Line
from holdfast.benchmarks.recovery.job_times import RATES
from holdfast.benchmarks.testing.report import lines
from holdfast.launcher.cli.bench import command_of

PAGE = "docs/performance.md"
NAMES = {
    **{"ddp": "DDP", "fsdp2": "FSDP2", "dcp": "DCP", "holdfast": "Holdfast"},
    **{"protect": "`protect()`", "lightning": "Lightning", "trainer": "`Trainer`"},
}
Table = list[Sequence[object]]
"""The header, and then the rows."""


def costs(run: Sequence[Line]) -> Table:
    columns = ("checkpoint", "first", "restart", "snapshot", "step", "control")
    rows = [[_job(line, "system"), *(line.get(name, "") for name in columns)] for line in run if "costs" in line]
    return [["job", "checkpoint", "first", "restart", "snapshot", "step", "control"], *rows]


def lost_time(run: Sequence[Line]) -> Table:
    rows = [[_job(line, "side"), *(line[name] for name in RATES)] for line in run if "side" in line]
    return [["one failure in", *RATES], *rows]


def _job(line: Line, key: str) -> str:
    return f"{NAMES[line['layout']]}: {NAMES.get(line[key], line[key])}"


def step_cpu(run: Sequence[Line]) -> Table:
    totals = {(line["api"], line["tensors"]): f"{line['total_ms']:.2f} ms" for line in run}
    apis, sizes = (list(dict.fromkeys(keys)) for keys in zip(*totals, strict=True))
    rows = [[f"{size:,}", *(totals.get((api, size), "") for api in apis)] for size in sizes]
    return [["tensors", *(NAMES.get(api, api) for api in apis)], *rows]


def start(run: Sequence[Line]) -> Table:
    cell = "{median:.2f} ({min:.2f}-{max:.2f})".format_map
    steps = [(step, line) for line in run for step in ("first", "tenth") if f"{step}_step_s" in line]
    rows = [[step, f"{line[f'{step}_step_s']} s", cell(line[f"{step}_step_ratio"])] for step, line in steps]
    return [["step", "torchrun", "Holdfast, relative to torchrun"], *rows]


def short_step(run: Sequence[Line]) -> Table:
    cell = "{mean:.3f} ({low:.3f}-{high:.3f})".format_map
    short = [line for line in run if line["workload"] == "short" and "ratio" in line]
    rows = [[f"{line['step_s']} s", cell(line["ratio"]), cell(line["torchrun_against_itself"])] for line in short]
    return [["step under torchrun", "Holdfast, relative to torchrun", "torchrun, relative to itself"], *rows]


TABLES: list[tuple[str, Callable[[Sequence[Line]], Table]]] = [
    ("job", lost_time),
    ("job", costs),
    ("step_cpu", step_cpu),
    ("step_cost", start),
    ("step_cost", short_step),
]
"""Each with its row of `holdfast bench`. The page's table with the same first two headers is replaced."""


def _runs(path: Path) -> Iterator[tuple[str, list[Line]]]:
    """The options and the lines of each run in a result file, newest first."""
    run: list[Line] = []
    for line in reversed(lines(path)):
        if "run" in line:
            yield line["run"]["command"].partition(f" {path.stem}")[2], run
            run = []
        else:
            run.insert(0, line)


def filled(page: str, results: Path) -> str:
    """The page with the newest figures in the folder `results`."""
    for name, build in TABLES:
        tables = ((options, build(run)) for options, run in _runs(results / f"{name}.jsonl") if run)
        options, (header, *rows) = next((found for found in tables if found[1][1:]), ("", [[]]))
        if rows:
            body = [[*header, "benchmark"], *([*cells, f"`{command_of(name)}{options}`"] for cells in rows)]
            text = [f"| {' | '.join(map(str, cells))} |\n" for cells in body]
            text.insert(1, "|---" * len(body[0]) + "|\n")
            old = rf"^{re.escape(f'| {header[0]} | {header[1]} |')}.*\n(?:\|.*\n)*"
            page = re.sub(old, "".join(text), page, flags=re.MULTILINE)
    return page
