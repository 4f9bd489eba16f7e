"""Run every command of docs/performance.md at one commit, and record the results in the checkout.

    holdfast bench all                 takes hours, and needs root and 20 GB of memory
    holdfast bench all --skip compare  leaves out that row
    holdfast bench all --tables        only copies the recorded results to the page
    holdfast bench all --list          only prints the commands

A command that fails does not stop the others, and makes the exit code 1. The results go to benchmarks/results/. The
page's tables of lost time, steps and the start are then rewritten from those files. Update its other figures by hand.
"""

import argparse
import re
import shlex
import subprocess
import sys
from pathlib import Path

from holdfast.benchmarks import tables
from holdfast.benchmarks.harness.launch import HOLDFAST
from holdfast.benchmarks.harness.rows import exec_row
from holdfast.benchmarks.testing.report import commit_of, find_checkout
from holdfast.launcher.cli.bench import ROWS, resolved


def commands(checkout: Path) -> dict[str, str]:
    """Return the arguments of `holdfast bench` in the last column of the page, each with the row that it runs."""
    cells = re.findall(r"\| `([^`|]+)` \|$", (checkout / tables.PAGE).read_text(), re.MULTILINE)
    return {cell: resolved(cell.split()[0], cell.split()[1:])[0] for cell in cells}


def arguments_of(command: str, name: str) -> list[str]:
    """Add the options that make a command record its results."""
    words = shlex.split(command)
    return [*words, *(["--publish"] if name == "compare" else ["--results", f"benchmarks/results/{name}.jsonl"])]


def write_tables(checkout: Path) -> None:
    page = checkout / tables.PAGE
    page.write_text(tables.filled(page.read_text(), checkout / "benchmarks/results"))


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=ROWS, default=ROWS, metavar="ROW", help="run only these")
    parser.add_argument("--skip", nargs="+", choices=ROWS, default=[], metavar="ROW", help="leave these out")
    parser.add_argument("--list", action="store_true", help="only print the commands")
    parser.add_argument("--tables", action="store_true", help="only rewrite the page's tables")
    arguments = parser.parse_args(argv)
    if (checkout := find_checkout(Path.cwd())) is None:
        parser.exit(2, "holdfast: error: bench all needs a checkout of Holdfast\n")
    if arguments.tables:
        write_tables(checkout)
        return 0
    names = set(arguments.only) - set(arguments.skip)
    chosen = {command: name for command, name in commands(checkout).items() if name in names}
    if arguments.list:
        print("\n".join(f"holdfast bench {shlex.join(arguments_of(command, chosen[command]))}" for command in chosen))
        return 0
    if (commit := commit_of(checkout)) is None or commit.endswith("-dirty"):
        parser.exit(2, "holdfast: error: bench all needs a checkout of Holdfast without uncommitted changes\n")
    failed = []
    for number, command in enumerate(chosen, 1):
        print(f"\n[{number} of {len(chosen)}] holdfast bench {command}", file=sys.stderr, flush=True)
        if subprocess.run([*HOLDFAST, "bench", *arguments_of(command, chosen[command])], cwd=checkout).returncode:
            failed.append(command)
        if commit_of(checkout) != commit:
            parser.exit(1, f"holdfast: error: the source changed during `{command}`; run the benchmarks again\n")
    write_tables(checkout)
    print("".join(f"failed: holdfast bench {command}\n" for command in failed), end="", file=sys.stderr)
    return int(bool(failed))


if __name__ == "__main__":
    exec_row("all")
