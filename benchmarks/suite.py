"""How long `make test` takes at some commits: in a fresh clone and environment each, in turns, installation aside.

    python benchmarks/suite.py b113258 HEAD [--rounds 3] [--beside COMMAND] [--keep FOLDER]

Prints a JSON line for each run, and ends with 1 if one was red. `busy_s` is the processor time of the whole machine.
With --beside that shell command runs again and again, as another user's job would, for as long as the tests take.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
CLOSING = re.compile(r"^=* ?(\d+ \w+.*) in [\d.]+s", re.MULTILINE)


def busy_s() -> float:
    """Processor time of all cores since the machine started (proc_stat(5))."""
    user, nice, system, _idle, _waiting, interrupts, soft = map(int, Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + interrupts + soft) / os.sysconf("SC_CLK_TCK")


def installed(commit: str, folder: Path) -> Path:
    """A clone at that commit, with its environment made."""
    tree = folder / commit
    if not tree.exists():
        subprocess.run(["git", "clone", "-q", "--no-checkout", ROOT, tree], check=True)
    subprocess.run(["git", "checkout", "-q", "--detach", commit], cwd=tree, check=True)
    subprocess.run(["make", "-s", "venv"], cwd=tree, stdout=sys.stderr, check=True)
    return tree


@contextlib.contextmanager
def beside(command: str | None) -> Iterator[None]:
    """Keep that command running. Raises RuntimeError if it failed, which left the tests alone on the machine."""
    if command is None:
        yield
        return
    other = subprocess.Popen(f"while {command}; do :; done", shell=True, stdout=sys.stderr, start_new_session=True)
    try:
        yield
    finally:
        if other.poll() is not None:
            raise RuntimeError(f"the other job failed before the tests ended: {command}")
        os.killpg(other.pid, signal.SIGTERM)
        other.wait()


def measure(tree: Path) -> dict[str, Any]:
    """One run; its output is kept beside the clone, and shown if it is red."""
    log = tree.with_name(f"{tree.name}-{time.strftime('%H%M%S')}.log")
    began, busy = time.monotonic(), busy_s()
    with log.open("w") as output:
        done = subprocess.run(["make", "test"], cwd=tree, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    found = {"green": done.returncode == 0, "wall_s": round(time.monotonic() - began), "busy_s": round(busy_s() - busy)}
    if done.returncode:
        print(log.read_text(), file=sys.stderr)
    return {**found, "pytest": CLOSING.findall(log.read_text())}


def main() -> int:
    """Install, and measure."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("revisions", nargs="+", metavar="REVISION")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--beside", metavar="COMMAND", help="another job, as a shell command")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="where clones and logs stay, for the next call")
    arguments, commits, green = parser.parse_args(), list[str](), True
    for revision in arguments.revisions:
        ask = ["git", "rev-parse", "-q", "--verify", "--short", f"{revision}^{{commit}}"]
        commits.append(subprocess.run(ask, cwd=ROOT, capture_output=True, text=True, check=False).stdout.strip())
        if not commits[-1]:
            parser.exit(2, f"{revision} is no commit of this repository\n")
    with tempfile.TemporaryDirectory() as scratch:
        trees = [installed(commit, (arguments.keep or Path(scratch)).resolve()) for commit in commits]
        for tree in trees * arguments.rounds:
            try:
                with beside(arguments.beside):
                    found = measure(tree)
            except RuntimeError as error:
                parser.exit(1, f"{error}\n")
            print(json.dumps({"commit": tree.name, "beside": arguments.beside, **found}), flush=True)
            green &= found["green"]
    return 0 if green else 1


if __name__ == "__main__":
    sys.exit(main())
