"""The lease page: shared memory through which a rank shows that it is alive, without an RPC in a healthy step.

Each incarnation of a rank has one page, which the agent owns and the rank maps. Every field is an aligned 8-byte word
with one writer, so a reader sees the old or the new value, never a mix.

    training thread ── renew() at each microbatch boundary ──▶ PROGRESS_NS PHASE STEP ACTION LONGEST_NS
    monitor thread  ── beat()  every pause_s               ──▶ BEAT_NS FOUND DEVICE_STALL_NS DEVICE_STEP
    agent           ── polls both, and writes              ──▶ FAULT_ORDER (failure injection), STOP_REQUEST (shutdown)

The words are followed by rings of the newest commits and results, from which the agent writes the step record, by the
Trainer's numerics identity, by room for the stack that `holdfast top` requests, and by the whereabouts of a training
thread that makes no progress. Each is written first and then published by one word. The memory after the page receives
the stack that a rank dumps when the agent is about to kill it.

The training thread renews the lease itself, because a helper thread would hide a hang of that thread.
"""

import struct
import zlib
from collections.abc import Callable
from enum import IntEnum, unique
from typing import Final, NamedTuple

from .scalars import NAME_BYTES


class StepCommit(NamedTuple):
    """One committed step of one rank."""

    time: float  # seconds since the epoch
    seconds: float  # since the previous commit, or since the state was restored
    loss: float  # NaN if the script reports none
    step: int
    tokens: int
    generation: int
    trainer: int


COMMIT: Final = struct.Struct("<dddqqii")
"""A StepCommit in the ring, and in the step record on disk."""


class StepValues(NamedTuple):
    """What a Trainer computed in one step, at full precision. `holdfast replay` compares with these values."""

    trainer: int
    step: int
    loss: float
    grad_norm: float
    ledger: int  # running hash of the data


VALUES: Final = struct.Struct("<iqddQ")
"""StepValues in their ring, and in their record on disk."""


class StepScalar(NamedTuple):
    """One of a step's numbers in scalars.py."""

    value: float
    step: int
    generation: int
    trainer: int
    name: bytes


SCALAR: Final = struct.Struct(f"<dqii{NAME_BYTES}s")
"""A StepScalar in its ring, and in its record on disk."""


class StepNote(NamedTuple):
    """The digest of one part of a step, with which the rank's next process compares its own."""

    key: int  # a hash of the step and the part
    digest: int
    origin: int  # the step from which the writer had resumed


NOTE: Final = struct.Struct("<QQq")
RING: Final = 256
NOTE_RING: Final = 2048
"""Enough for the losses of 1,024 steps and their repetition. Of older steps, only the lasting notes remain."""
SCALAR_RING: Final = 4 * RING
_RING_AT: Final = 1024
_VALUES_AT: Final = _RING_AT + RING * COMMIT.size
_NUMERICS_AT: Final = _VALUES_AT + RING * VALUES.size
_STACK_AT: Final = _NUMERICS_AT + 512
_WHEREABOUTS_AT: Final = 7 * 4096
_NOTES_AT: Final = _WHEREABOUTS_AT + (128 << 10)
_SCALARS_AT: Final = _NOTES_AT + NOTE_RING * NOTE.size
PAGE_BYTES: Final = _SCALARS_AT + SCALAR_RING * SCALAR.size


class Phase(IntEnum):
    """What the training thread is doing. This determines which lease applies."""

    STARTING = 0  # not joined yet: imports, model building
    FORWARD = 1
    BACKWARD = 2
    EXCHANGE = 3  # gradient exchange and norms, own compute
    OPTIMIZER = 4
    SNAPSHOT = 5  # waiting for the snapshot copy to finish
    WAITING = 6  # blocked on a peer, which is not this rank's fault
    RECOVERING = 7  # joining, building groups, restoring
    USER = 8  # user code between steps
    VALIDATE = 9
    DONE = 10
    SCRIPT = 11  # in the user's own training loop, which may wait for peers anywhere


class Finding(IntEnum):
    """The monitor thread's diagnosis of the training thread, if it has one."""

    NOTHING = 0
    ENDLESS = 1  # in a loop that has no way out
    DEBUGGED = 3  # at a debugger's prompt


_FINDINGS: Final = frozenset(int(finding) for finding in Finding)


@unique
class Word(IntEnum):
    """Index of each 8-byte word in the page."""

    BEAT_NS = 0  # monotonic clock, monitor thread
    PROGRESS_NS = 1  # monotonic clock, training thread
    PHASE = 2
    STEP = 3  # step of the live state (committed), +1 so that 0 means none
    ACTION = 4  # counts renewals
    LONGEST_NS = 5  # the longest recent phase, excluding waits for peers
    GENERATION = 7
    SNAPSHOT_STEP = 8  # newest step completely copied to the snapshot manager, +1
    FAULT_ORDER = 9  # FaultKind number + 1, written by the agent, cleared by the rank
    FIRED_MASK = 10  # bit i: scripted fault i has fired
    STEP_NS = 11  # duration of the last committed step
    COMMIT_NS = 12  # monotonic clock of the last commit
    SKIPPED = 13  # snapshots skipped
    COMMITS = 14  # number of commits written to the ring
    UNTIL = 15  # the script's last step; 0: unknown
    STOP_REQUEST = 16  # MUST_WAIT or MAY_EXIT once the job is being stopped; written by the agent
    PARKED = 32  # 1: the training thread has seen MUST_WAIT, and waits between two steps
    OWED = 17  # 1: a barrier was passed, and the resulting state is not completely copied yet
    OWN_END = 18  # bit n - 1: the script has its own handler for stop signal n; written by the monitor thread
    FOUND = 19  # ACTION << 8 | Finding: a finding applies only to that action
    THREAD = 20  # kernel thread id of the training thread
    STACK_SIGNAL = 21  # the signal that makes the process dump its stack after this page; 0: none
    FIRST_LAYER = 22  # first layer that this rank runs, +1; 0 with protect()
    LAST_LAYER = 23
    STACK_ASKED = 24  # id of a request for the training thread's stack; 0: none; written by the agent
    STACK_GIVEN = 25  # id of the last answered request; written by the monitor thread
    DEVICE = 26  # ON_CPU, or ON_GPU plus the index of the rank's GPU; 0: not chosen yet
    # How long the GPU has had work and finished none; written by the monitor thread. The lowest bit is set if the
    # user's code queued that work. It shares the word so that a reader never sees one without the other.
    DEVICE_STALL_NS = 27
    DEVICE_STEP = 28  # like STEP, for the newest step that the GPU has finished; written by the monitor thread
    DEVICE_BROKEN = 40  # 1: the fault `device` was injected; the agent sets it again for later processes in the place
    UNPROTECTED = 41  # 1: the rank has warned about state that is in no snapshot
    LIVE_STEP = 42  # newest step that the rank would snapshot on a failure or a stop, +1; 0: none
    JUST_IN_TIME = (
        43  # 1: the rank has begun that snapshot; LIVE_STEP is cleared when it ends or the agent stops waiting
    )
    UNFLUSHED = 44  # 1: the rank has experiment trackers, which it flushes when its generation ends
    WHEREABOUTS = 45  # length << 32 | checksum of the action and the encoded Whereabouts
    TIMEOUT_S = 46  # the longest timeout that the script has chosen for a process group; 0: none
    VALUES = 50  # number of StepValues written to their ring
    NUMERICS = 51  # number of the trainer whose numerics identity the page holds; 0: none
    NOTES = 52  # number of StepNotes written to their ring, at first by the agent from the previous page
    FURTHEST_STEP = 53  # trainer << 40 | the highest step of earlier processes in this place; written by the agent
    STEADY_NS = 54  # a silence that each of the last steps may have had; 0 until there are enough of them
    WATCHED_STEP = 55  # the last step in which the rank looks for the batch of a device's error; written by the agent
    MARKS_COLLECTIVES = 56  # 1: the rank records which collectives its GPU has reached; written by the agent
    # Two fields of ScriptJoin, as trainer << 40 | step. The agent passes them on from the previous page.
    EPOCH_END = 57
    POSSIBLE_EPOCH_END = 58
    HAS_LOSS = 59  # 1: the rank may have a loss that rank 0 lacks, as a pipeline's last stage does
    SCALARS = 70  # number of StepScalars written to their ring
    REJOINING = 118  # 1: the rank is recovering, or has only waited for peers since it was
    EXIT_LOCKED = 119  # 1: the monitor thread holds EXIT_LOCK
    EXIT_LOCK = 120  # the first of 8 words that hold a mutex (exit_lock.py)


ON_CPU: Final = 1
ON_GPU: Final = 2
MUST_WAIT: Final = 1
"""Value of Word.STOP_REQUEST: do not begin or report another step."""
MAY_EXIT: Final = 2
"""Value of Word.STOP_REQUEST: the job is being stopped, and this process may proceed to exit."""
FLUSH_S: Final = 5.0
"""How long a healthy rank may take to flush its trackers before it is replaced."""
STEADY_COMMITS: Final = 64
"""A process that has committed this many steps is past its start-up checks."""
JUST_IN_TIME_S: Final = 60.0
"""How long a rank may take to snapshot Word.LIVE_STEP after a failure."""


class LeasePage:
    """View of a lease page over any writable buffer of PAGE_BYTES bytes."""

    def __init__(self, buffer: memoryview, fd: int | None = None) -> None:
        self.fd = fd
        """This process's descriptor of the page, if it keeps one open."""
        if buffer.nbytes < PAGE_BYTES:
            raise ValueError(f"a lease page has {PAGE_BYTES} bytes, got {buffer.nbytes}")
        self._bytes = buffer[:PAGE_BYTES].cast("B")
        self._words = self._bytes.cast("Q")
        self.get: Callable[[Word], int] = self._words.__getitem__
        """Returns the value of one word."""

    def set(self, word: Word, value: int) -> None:
        """Store one word (a single 8-byte store)."""
        self._words[word] = value & 0xFFFF_FFFF_FFFF_FFFF

    def mark_step(self, word: Word, trainer: int, step: int) -> None:
        """Store a step of one of the script's trainers."""
        self._words[word] = trainer << 40 | step

    def marked_step(self, word: Word, trainer: int) -> int:
        """The step that mark_step() has stored; 0 if it is another trainer's."""
        owner, step = divmod(self._words[word], 1 << 40)
        return step if owner == trainer else 0

    @property
    def step_ns(self) -> int:
        """The duration of the last step, or 0 unless the rank is training and the job is not being stopped."""
        idle = self.get(Word.PHASE) in (Phase.STARTING, Phase.RECOVERING, Phase.DONE) or self.get(Word.STOP_REQUEST)
        return 0 if idle else self.get(Word.STEP_NS)

    @property
    def pause_s(self) -> float:
        """The interval of the heartbeats and of the page's readers: half a step, between 0.1 and 0.5 s.

        It is the longest once a process trains steadily, because each wake-up takes time from a short step.
        """
        step_ns = self.step_ns
        if step_ns and self.get(Word.COMMITS) >= STEADY_COMMITS:
            return 0.5
        return min(0.5, max(0.1, step_ns / 2e9))

    @property
    def usual_silence_ns(self) -> int:
        """How long the rank may make no progress before the costly diagnosis of a stall begins.

        That is 1 to 5 s, because the last step may have included an evaluation. Several long ones allow up to 30 s.
        """
        most_ns = min(30_000_000_000, max(5_000_000_000, self.get(Word.STEADY_NS) * 3 // 2))
        return min(most_ns, max(1_000_000_000, self.step_ns * 3 // 2))

    def renew(self, now_ns: int, phase: Phase) -> None:
        """Record that the training thread has made progress and is now in `phase`.

        The phase is written last, and a watcher reads it first. Otherwise, after a long wait for a peer, the watcher
        could see a phase with a short lease together with the old progress time.
        """
        words = self._words
        words[Word.PROGRESS_NS] = now_ns
        words[Word.ACTION] = words[Word.ACTION] + 1
        words[Word.PHASE] = phase

    def add_commit(self, commit: StepCommit) -> None:
        """Write a step to the ring, overwriting the oldest one. The writer never waits for the reader."""
        self._add(Word.COMMITS, _RING_AT, COMMIT, commit)

    def commits(self, since: int) -> tuple[int, bytes]:
        """Return the total number of commits, and the packed commits after the first `since` that are still held."""
        return self._entries(Word.COMMITS, _RING_AT, COMMIT.size, since)

    def add_values(self, values: StepValues) -> None:
        """Like add_commit(), for a step's values."""
        self._add(Word.VALUES, _VALUES_AT, VALUES, values)

    def values(self, since: int) -> tuple[int, bytes]:
        """Like commits(), for the steps' values."""
        return self._entries(Word.VALUES, _VALUES_AT, VALUES.size, since)

    def add_scalar(self, scalar: StepScalar) -> None:
        """Like add_commit(), for a scalar."""
        self._add(Word.SCALARS, _SCALARS_AT, SCALAR, scalar, SCALAR_RING)

    def scalars(self, since: int) -> tuple[int, bytes]:
        """Like commits(), for the scalars."""
        return self._entries(Word.SCALARS, _SCALARS_AT, SCALAR.size, since, SCALAR_RING)

    def add_note(self, note: StepNote) -> None:
        """Like add_commit(), for a note."""
        self._add(Word.NOTES, _NOTES_AT, NOTE, note, NOTE_RING)

    def notes(self) -> list[StepNote]:
        """The notes that are still held, oldest first."""
        _, packed = self._entries(Word.NOTES, _NOTES_AT, NOTE.size, 0, NOTE_RING)
        return [StepNote(*fields) for fields in NOTE.iter_unpack(packed)]

    def _add(self, counter: Word, at: int, form: struct.Struct, entry: tuple[object, ...], length: int = RING) -> None:
        count = self._words[counter]
        form.pack_into(self._bytes, at + count % length * form.size, *entry)
        self._words[counter] = count + 1

    def _entries(self, counter: Word, at: int, size: int, since: int, length: int = RING) -> tuple[int, bytes]:
        count = self._words[counter]
        ring = bytes(self._bytes[at : at + length * size]) * 2
        # Read the count again: entries that the writer reached during the copy, or is writing now, may be torn.
        first = min(count, max(since, self._words[counter] + 1 - length))
        return count, ring[first % length * size :][: (count - first) * size]

    def give_numerics(self, trainer: int, text: str) -> None:
        """Publish a trainer's numerics identity: the build of torch, the device and the number of threads."""
        room = _STACK_AT - _NUMERICS_AT
        self._words[Word.NUMERICS] = 0
        self._bytes[_NUMERICS_AT:_STACK_AT] = text.encode(errors="replace")[:room].ljust(room, b"\0")
        self._words[Word.NUMERICS] = trainer

    @property
    def numerics(self) -> tuple[int, str]:
        """The newest trainer's number and numerics identity. The number is 0 while there is none."""
        trainer = self._words[Word.NUMERICS]
        text = bytes(self._bytes[_NUMERICS_AT:_STACK_AT]).rstrip(b"\0").decode(errors="replace")
        return (trainer, text) if trainer == self._words[Word.NUMERICS] else (0, "")

    def give_stack(self, request: int, text: str) -> None:
        """Answer a request for the stack. The text is truncated to the available room."""
        room = _WHEREABOUTS_AT - _STACK_AT
        self._bytes[_STACK_AT:_WHEREABOUTS_AT] = text.encode(errors="replace")[:room].ljust(room, b"\0")
        self._words[Word.STACK_GIVEN] = request

    @property
    def stack(self) -> str:
        """The answer to the newest request for the stack; empty while there is none."""
        if self._words[Word.STACK_GIVEN] != self._words[Word.STACK_ASKED]:
            return ""
        return bytes(self._bytes[_STACK_AT:_WHEREABOUTS_AT]).rstrip(b"\0").decode(errors="replace")

    def give_whereabouts(self, action: int, encoded: bytes) -> None:
        """Publish where the training thread is during `action`."""
        self._bytes[_WHEREABOUTS_AT : _WHEREABOUTS_AT + len(encoded)] = encoded
        self._words[Word.WHEREABOUTS] = len(encoded) << 32 | zlib.crc32(encoded, action)

    @property
    def whereabouts(self) -> bytes:
        """The encoded whereabouts. Empty if they belong to an earlier action, or are being written."""
        length, checksum = divmod(self._words[Word.WHEREABOUTS], 1 << 32)
        encoded = bytes(self._bytes[_WHEREABOUTS_AT : _WHEREABOUTS_AT + length])
        return encoded if zlib.crc32(encoded, self._words[Word.ACTION]) == checksum else b""

    def find(self, finding: Finding, action: int) -> None:
        """Record the monitor thread's finding about the training thread during `action`."""
        self._words[Word.FOUND] = action << 8 | finding

    @property
    def finding(self) -> Finding:
        """The finding for the current action."""
        action, number = divmod(self.get(Word.FOUND), 1 << 8)
        known = action == self.get(Word.ACTION) and number in _FINDINGS
        return Finding(number) if known else Finding.NOTHING

    @property
    def phase(self) -> Phase:
        """The phase that the training thread last reported."""
        return Phase(self._words[Word.PHASE])

    def release(self) -> None:
        """Drop the view so that the mapping under it can be closed."""
        self._words.release()
        self._bytes.release()
