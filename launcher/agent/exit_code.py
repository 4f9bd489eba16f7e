"""Derives the exit code of `holdfast run` from how the job ended and what it left on disk. No I/O.

Invariants:

* The code is 0 only if the last checkpoint and the model folders that the user asked for are on disk.
* The code is 75 only if running the same command again can make progress. A scheduler requeues on 75 without limit,
  so a cause that would recur (an error in the script, a disk that refuses writes) is a failure.
"""

from dataclasses import dataclass
from typing import Final

from holdfast.proto import exit_codes as exits
from holdfast.proto.errors import JobFailed
from holdfast.proto.ids import NO_STEP

IN_FLIGHT_STEPS: Final = 2


class JobInterrupted(JobFailed):
    """The job lost hosts, or state in their memory. The script is not at fault."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OnDisk:
    """The state of the checkpoint folder after this host's saver has exited. The default is a job without one."""

    folder: str = ""
    step: int = NO_STEP
    """The newest checkpoint from which the job can resume."""
    write_failed: bool = False
    """The file system refused the last attempt to write a checkpoint."""
    missing: str = ""
    """Names trained state that should be in the folder and is not."""
    unexported: str = ""
    """Says which model folder is missing."""
    is_export_stopped: bool = False
    """A stop signal has interrupted the exports."""

    @property
    def is_working(self) -> bool:
        """Whether the job has a folder that accepts checkpoints."""
        return bool(self.folder) and not self.write_failed


def unsaved_steps(disk: OnDisk, trained: int) -> str:
    """A warning if a job that has ended as planned could save only an older snapshot. Otherwise empty."""
    saved = max(disk.step, 0)
    if disk.missing or disk.write_failed or trained <= saved + IN_FLIGHT_STEPS:
        return ""
    return (
        f"warning: {trained - saved} steps are lost, because step {saved} is the last with a complete snapshot. "
        f"Between snapshots, step {trained} can be saved only until the weights change again: "
        "under protect(), call run.commit() before an evaluation or a `break`, and run.end() after the `break`"
    )


def after_finish(disk: OnDisk) -> tuple[int, str]:
    """Exit code and reason when every rank has exited with 0."""
    if not (disk.missing or disk.unexported):
        return exits.DONE, ""
    if not disk.missing and disk.is_export_stopped:
        return exits.AGAIN, f"training finished, but {disk.unexported}; the same command completes them"
    if not disk.missing:
        return exits.FAILED, f"training finished, but {disk.unexported}; fix the cause and run the job again"
    newest = f" (the newest checkpoint is of step {disk.step})" if disk.step > 0 else ""
    return exits.FAILED, (
        f"training finished, but {disk.missing} is not in {disk.folder}{newest}; fix the cause reported above "
        "and run the job again"
    )


def after_stop(signal_name: str, disk: OnDisk, *, saved: bool) -> tuple[int, str]:
    """Exit code and reason after a signal. `saved` means that the newest state is on disk, or that there was none."""
    reason = f"stopped by {signal_name}"
    if saved:
        return exits.AGAIN, reason
    if disk.step > 0 and not disk.write_failed:
        return exits.AGAIN, f"{reason}; the last step was not saved, so the job resumes from step {disk.step}"
    return exits.FAILED, reason


def after_interruption(reason: str, disk: OnDisk) -> tuple[int, str]:
    """Exit code and reason after JobInterrupted. Without checkpoints every new start would begin at step 0."""
    if disk.step > 0:
        reason += f"; --resume latest continues from step {disk.step} in {disk.folder}"
    return exits.AGAIN if disk.is_working else exits.FAILED, reason
