"""Runs a script that does not use Holdfast as Python would, and records its updates.

torchrun -m holdfast.launcher.trial.bench.plain_script [-m] SCRIPT ...
"""

import os
import runpy
import sys

from holdfast.runtime.recorder import TraceFile, record_updates
from holdfast.runtime.registry import watch_files


def main() -> None:
    """Run the script or module in the arguments."""
    record_updates(TraceFile(watch_files))
    is_module = sys.argv[1] == "-m"
    del sys.argv[: 1 + is_module]
    if is_module:
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
        return
    if not sys.flags.safe_path:
        sys.path[0] = os.path.dirname(os.path.realpath(sys.argv[0]))
    runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    main()
