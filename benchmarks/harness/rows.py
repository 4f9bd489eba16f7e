"""A row of a benchmark is a function from its options to result lines. This module runs it and reports the lines."""

import argparse
import inspect
import itertools
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NoReturn

from holdfast.benchmarks.harness.publish import destination
from holdfast.benchmarks.testing.report import BenchmarkReport, add_output_options, format_spread, markdown

Line = dict[str, Any]
"""One result, as JSON values. A true value of "failed" makes the exit code 1. Tables omit "raw"."""
Option = Callable[[argparse.ArgumentParser], object]
Measure = Callable[[argparse.Namespace], Iterator[Line]]


@dataclass(frozen=True)
class Row:
    """A measurement with its options. The docstrings of `measure` and of its module are its help."""

    measure: Measure
    options: Sequence[Option]
    publishes: Callable[[argparse.Namespace], bool] | None = None
    """Whether a run updates `arguments.checkout`. Such a row always has a result file, and prints its own tables."""
    prints_json: Callable[[argparse.Namespace], bool] = lambda _: True
    """Whether the standard output has the JSON lines. Otherwise it has the tables."""

    def parser(self) -> argparse.ArgumentParser:
        texts = [inspect.getdoc(self.measure), sys.modules[self.measure.__module__].__doc__]
        description = "\n\n".join(filter(None, texts))
        parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
        for add_option in (*self.options, add_output_options):
            add_option(parser)
        return parser

    def run(self, name: str, arguments: argparse.Namespace) -> int:
        """Measure, and return the exit code. Each line is saved at once, so that a later failure cannot lose it."""
        arguments.checkout = None
        if self.publishes and not arguments.results:
            arguments.results, arguments.checkout = destination(name, publish=self.publishes(arguments))
        report = BenchmarkReport.from_options(arguments, name)
        results = []
        for line in self.measure(arguments):
            results.append({name: value for name, value in line.items() if name != "raw"})
            report.line({"benchmark": name, **line}, quiet=not self.prints_json(arguments))
            report.save()
        for columns, group in itertools.groupby(results, key=list):
            cells = [[_cell(line[column]) for column in columns] for line in group]
            report.table(columns, cells)
            if not self.publishes:
                print(f"\n{markdown(columns, cells)}", file=sys.stderr if self.prints_json(arguments) else None)
        if results:
            report.close()
        return int(any(line.get("failed") for line in results))


def option(*names: str, **settings: Any) -> Option:
    """Declare an option, with the arguments of argparse's add_argument()."""
    return lambda parser: parser.add_argument(*names, **settings)


def row(*options: Option, **fields: Any) -> Callable[[Measure], Row]:
    """Turn a function into a Row with these options and further fields."""
    return lambda measure: Row(measure, options, **fields)


def exec_row(name: str) -> NoReturn:
    """Replace this process with one that runs a row, for `python -m` with the row's module."""
    os.execv(sys.executable, [sys.executable, "-P", "-m", "holdfast.benchmarks", name, *sys.argv[1:]])


PUBLISH = option("--publish", action="store_true", help="in a checkout, update the recorded results")


def _cell(value: object) -> str:
    if isinstance(value, float):
        return f"{value:g}"
    if isinstance(value, list | tuple):
        return " ".join(map(_cell, value))
    if not isinstance(value, dict):
        return str(value)
    if value.keys() == {"median", "min", "max"}:
        return format_spread(value)
    return ", ".join(f"{name} {_cell(part)}" for name, part in value.items())
