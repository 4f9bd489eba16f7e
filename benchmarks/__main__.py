"""`python -m holdfast.benchmarks ROW [OPTIONS]`: the process in which `holdfast bench` runs one row."""

import pkgutil
import signal
import sys
from typing import NoReturn

from holdfast.benchmarks.harness.rows import Row
from holdfast.launcher.cli.bench import ROWS, command_of


def main(name: str, *options: str) -> int:
    """Run a row, or the main() of a benchmark that writes its own reports. Returns the exit code."""
    target = pkgutil.resolve_name(f"holdfast.benchmarks.{ROWS[name].target}")
    if not isinstance(target, Row):
        return target(list(options))
    parser = target.parser()
    parser.prog = f"holdfast bench {command_of(name)}"
    try:
        return target.run(name, parser.parse_args(options))
    except RuntimeError as error:  # A job or an installation has failed, and the message has its output.
        parser.exit(1, f"holdfast: error: {error}\n")


def _interrupt(*_: object) -> NoReturn:
    """End the jobs. After Ctrl-C, `holdfast bench` also sends SIGTERM, which must not interrupt that."""
    signal.signal(signal.SIGTERM, lambda *_: None)
    raise KeyboardInterrupt


if __name__ == "__main__":
    signal.signal(signal.SIGINT, _interrupt)
    signal.signal(signal.SIGTERM, _interrupt)
    try:
        sys.exit(main(*sys.argv[1:]))
    except KeyboardInterrupt:
        print("holdfast: the benchmark was interrupted", file=sys.stderr)
        sys.exit(128 + signal.SIGINT)
