"""Exit codes of every `holdfast` command: a contract with schedulers and scripts.

`holdfast ckpt` adds 3 to 7 for kinds of failure (ckpt/universal/errors.py). docs/guides/multi-host.md shows this table.
"""

from typing import Final

DONE: Final = 0
FAILED: Final = 1
USAGE: Final = 2
AGAIN: Final = 75
"""EX_TEMPFAIL of sysexits.h."""

MEANINGS: Final = {
    DONE: "done",
    FAILED: "failed, or a checkpoint or model folder is missing",
    USAGE: "wrong arguments: do not run it again",
    AGAIN: "stopped or interrupted, and can resume: run it again",
}

HELP: Final = "exit codes:\n" + "".join(f"  {code:<3} {meaning}\n" for code, meaning in MEANINGS.items())


def left_early(rank: int, step: int) -> str:
    """Describe a rank that has exited successfully inside its training loop."""
    return f"rank {rank} exited with code 0 after step {step}, before the end of its training loop"
