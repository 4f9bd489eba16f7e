"""A memory page shared by the checkpoint saver and its host's ranks, so that neither calls the other.

    writer  words                meaning
    saver   DUE, BEAT_NS         first step for which a checkpoint is due; heartbeat
    saver   READING, BUSY_NS     the step that it reads in place; the time of its last progress
    rank 0  LOSSES               validation loss of a step, which is known only after its snapshot has started
    rank 0  RESERVED             the step that is complete on every rank and retained for the saver
    saver   FAILED               the last attempt to write a checkpoint failed
    saver   LISTED, CHECKPOINTS  the newest checkpoints in object storage, so that a recovery need not ask the store
    saver   WRITE_MS             how long the last checkpoint took, by which the agent stops before a time limit
    saver   SAVED_MS             when the newest checkpoint was written
    saver   EARLIER              the failures and the running time of the experiment's earlier launches
    rank 0  GENERATION           its process, and this launch's failures and parity
    agent   TRAINER              number of the script's current trainer
    agent   DUTY                 whether to save now, because hosts are missing

The agent creates the one-page file before the saver and the ranks start. Each word has one writer and is stored
atomically. Invariants: an unset due step reads as NO_STEP, and a loss is always read together with its step.
"""

import contextlib
import mmap
import os
import struct
import time
from collections.abc import Iterable
from enum import IntEnum
from pathlib import Path
from typing import Final, NamedTuple

from holdfast.proto.errors import ConfigError
from holdfast.proto.ids import NO_STEP
from holdfast.proto.recovery.interval import Tally
from holdfast.proto.recovery.save_duty import SaveDuty

PAGE_BYTES: Final = 4096
LISTED_STEPS: Final = 4
VALIDATIONS: Final = 200
"""The number of recent validation losses. A saver may ask for one long after its step."""
_MASK: Final = (1 << 64) - 1


class SaverWord(IntEnum):
    """Index of each 8-byte word."""

    DUE = 0  # step + 1; 0 if nothing is due
    BEAT_NS = 1  # monotonic clock
    VALIDATED = 2  # the number of validations so far
    DUTY = 3
    RESERVED = 4  # step + 1; 0 if none
    TRAINER = 5  # 0 means the first
    FAILED = 6
    LISTED = 7  # the trainer whose checkpoints follow; 0 until the store has answered
    CHECKPOINTS = 8  # LISTED_STEPS words, newest first: step + 1, or 0
    READING = 12  # step + 1; 0 if none
    BUSY_NS = 13  # monotonic clock
    WRITE_MS = 15  # 0 until a checkpoint is written
    LOSSES = 16  # a ring of VALIDATIONS pairs: the key of a trainer's step, or 0, and the bits of a double
    SAVED_MS = LOSSES + 2 * VALIDATIONS  # since the epoch; 0 if unknown
    EARLIER = 480  # two words: seconds and failures
    GENERATION = 482  # the fields of Generation


class Generation(NamedTuple):
    """What rank 0 has last published about the job."""

    pid: int
    lease_fd: int
    """Its descriptor of its lease page."""
    placement: int
    failures: int
    losses: int
    """The failures after which the job has returned to a checkpoint."""


class SaverPage:
    """A mapping of the page, for either side. It does not remove the file."""

    def __init__(self, path: Path | str) -> None:
        """Raises ConfigError if there is no such page."""
        try:
            fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        except OSError as error:
            raise ConfigError(f"cannot open the saver's shared page: {error.strerror}", path=str(path)) from error
        try:
            self._map = mmap.mmap(fd, PAGE_BYTES)
        except (OSError, ValueError) as error:
            raise ConfigError(f"cannot map the saver's shared page: {error}", path=str(path)) from error
        finally:
            os.close(fd)
        self._words = memoryview(self._map).cast("Q")

    @staticmethod
    def create(path: Path) -> None:
        """Create a zeroed file. An existing file is left alone, because ranks may have mapped it."""
        if not path.exists():
            path.write_bytes(bytes(PAGE_BYTES))

    @property
    def due(self) -> int:
        """The first step for which a checkpoint is due, or NO_STEP."""
        return self._words[SaverWord.DUE] - 1

    @due.setter
    def due(self, step: int) -> None:
        assert step >= NO_STEP
        self._words[SaverWord.DUE] = step + 1

    @property
    def beat_ns(self) -> int:
        """Monotonic time of the saver's last heartbeat."""
        return self._words[SaverWord.BEAT_NS]

    @beat_ns.setter
    def beat_ns(self, now_ns: int) -> None:
        self._words[SaverWord.BEAT_NS] = now_ns & _MASK

    @property
    def reading(self) -> int:
        """The step of a checkpoint that is being written straight from the snapshots, or NO_STEP."""
        return self._words[SaverWord.READING] - 1

    @reading.setter
    def reading(self, step: int) -> None:
        self._words[SaverWord.READING] = step + 1

    @property
    def busy_ns(self) -> int:
        """Monotonic time up to which the write counts as making progress."""
        return self._words[SaverWord.BUSY_NS]

    @busy_ns.setter
    def busy_ns(self, until_ns: int) -> None:
        self._words[SaverWord.BUSY_NS] = until_ns & _MASK

    @property
    def reserved(self) -> int:
        """The step that all ranks retain until nothing is due, or NO_STEP."""
        return self._words[SaverWord.RESERVED] - 1

    @reserved.setter
    def reserved(self, step: int) -> None:
        self._words[SaverWord.RESERVED] = step + 1

    @property
    def trainer(self) -> int:
        """Number of the script's current trainer."""
        return self._words[SaverWord.TRAINER] or 1

    @trainer.setter
    def trainer(self, number: int) -> None:
        self._words[SaverWord.TRAINER] = number

    @property
    def duty(self) -> SaveDuty:
        """What the agent asks of the saver."""
        return SaveDuty(self._words[SaverWord.DUTY])

    @duty.setter
    def duty(self, duty: SaveDuty) -> None:
        self._words[SaverWord.DUTY] = duty

    @property
    def failed(self) -> bool:
        """Whether the saver's last attempt to write a checkpoint failed. Ranks without an agent read it at exit."""
        return bool(self._words[SaverWord.FAILED])

    @failed.setter
    def failed(self, failed: bool) -> None:
        self._words[SaverWord.FAILED] = int(failed)

    @property
    def write_s(self) -> float:
        """How long the last checkpoint that this host took part in needed, or 0 before the first."""
        return self._words[SaverWord.WRITE_MS] / 1000

    @write_s.setter
    def write_s(self, seconds: float) -> None:
        self._words[SaverWord.WRITE_MS] = max(1, round(seconds * 1000))

    @property
    def saved_time(self) -> float:
        """When the newest checkpoint was written, in seconds since the epoch, or 0 if that is unknown."""
        return self._words[SaverWord.SAVED_MS] / 1000

    @saved_time.setter
    def saved_time(self, time_s: float) -> None:
        self._words[SaverWord.SAVED_MS] = round(time_s * 1000)

    @property
    def earlier(self) -> Tally:
        """The earlier launches, without their losses."""
        return Tally(running_s=self._words[SaverWord.EARLIER], failures=self._words[SaverWord.EARLIER + 1])

    @earlier.setter
    def earlier(self, tally: Tally) -> None:
        self._words[SaverWord.EARLIER] = round(tally.running_s) & _MASK
        self._words[SaverWord.EARLIER + 1] = tally.failures & _MASK

    @property
    def generation(self) -> Generation:
        """All zero until the first one has formed."""
        return Generation(*self._words[SaverWord.GENERATION :][: len(Generation._fields)])

    @generation.setter
    def generation(self, generation: Generation) -> None:
        for index, value in enumerate(generation, SaverWord.GENERATION):
            self._words[index] = value

    def checkpoints(self, trainer: int) -> set[int] | None:
        """Return the newest steps that the trainer's saver has seen committed, or None if it has not looked yet."""
        listed = self._words[SaverWord.LISTED] == trainer
        steps = {self._words[SaverWord.CHECKPOINTS + index] - 1 for index in range(LISTED_STEPS)} - {NO_STEP}
        return steps if listed and self._words[SaverWord.LISTED] == trainer else None

    def forget_folder(self) -> None:
        """Withdraw the published and the due steps, because the next saver may have another folder."""
        self._words[SaverWord.LISTED] = 0
        self.due = NO_STEP

    def add_checkpoints(self, trainer: int, steps: Iterable[int]) -> None:
        """Publish committed steps. Pruned ones stay, so that hosts that learn of a commit later have one in common."""
        before = self.checkpoints(trainer)
        if before is None:
            self._words[SaverWord.LISTED] = 0
            self.saved_time = 0
        newest = [*sorted({*(before or ()), *steps}, reverse=True), *[NO_STEP] * LISTED_STEPS]
        if before is not None and newest[0] > max(before, default=NO_STEP):
            self.saved_time = time.time()
        for index in reversed(range(LISTED_STEPS)):  # a step moves before it is overwritten, so no reader misses it
            self._words[SaverWord.CHECKPOINTS + index] = newest[index] + 1
        self._words[SaverWord.LISTED] = trainer

    def validated(self, step: int, loss: float, trainer: int = 1) -> None:
        """Publish the validation loss of a trainer's `step`. Called by rank 0."""
        count = self._words[SaverWord.VALIDATED]
        at = _pair(count)
        self._words[at] = 0
        (self._words[at + 1],) = struct.unpack("<Q", struct.pack("<d", loss))
        self._words[at] = _key(trainer, step)
        self._words[SaverWord.VALIDATED] = count + 1

    def validated_after(self, step: int, trainer: int = 1) -> bool:
        """Whether the newest validation is of a later step or trainer."""
        return self._words[_pair(self._words[SaverWord.VALIDATED] - 1)] > _key(trainer, step)

    def validation(self, step: int, trainer: int = 1) -> float | None:
        """Return the newest validation loss of a trainer's `step`, or None if it is not available."""
        count, key = self._words[SaverWord.VALIDATED], _key(trainer, step)
        for at in map(_pair, range(count - 1, count - 1 - VALIDATIONS, -1)):
            if self._words[at] == key:
                (loss,) = struct.unpack("<d", struct.pack("<Q", self._words[at + 1]))
                return float(loss) if self._words[at] == key else None
        return None

    def close(self) -> None:
        """Unmap the page."""
        self._words.release()
        self._map.close()


def _pair(number: int) -> int:
    return SaverWord.LOSSES + 2 * (number % VALIDATIONS)


def _key(trainer: int, step: int) -> int:
    return trainer << 44 | step


def published_checkpoints(path: Path | str, trainer: int) -> set[int] | None:
    """Return SaverPage.checkpoints() of the page at `path`, or None if there is no such page."""
    with contextlib.suppress(ConfigError), contextlib.closing(SaverPage(path)) as page:
        return page.checkpoints(trainer)
    return None


def newest_checkpoint(path: Path | str) -> dict[str, float | None] | None:
    """Return the `step` and the `age_seconds` of the newest checkpoint for a job's status, or None if there is none."""
    with contextlib.suppress(ConfigError), contextlib.closing(SaverPage(path)) as page:
        if steps := page.checkpoints(page.trainer):
            age_s = round(max(0.0, time.time() - page.saved_time), 1) if page.saved_time else None
            return {"step": max(steps), "age_seconds": age_s}
    return None
