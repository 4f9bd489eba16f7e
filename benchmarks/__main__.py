"""`python -m holdfast.benchmarks ROW [OPTIONS]`: the process in which `holdfast bench` runs one row."""

import pkgutil
import signal
import sys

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


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that SIGTERM also ends the jobs
    sys.exit(main(*sys.argv[1:]))
