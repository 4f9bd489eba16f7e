"""The lease page: how a rank shows that it lives, with no RPC on the path of a healthy step.

One page of shared memory per incarnation of a rank, owned by the agent and mapped by the rank.
Every field is one aligned 8-byte word with one writer, so a reader sees old or new, never half.

    training thread ── renew() at each microbatch boundary ──▶ PROGRESS_NS PHASE STEP ACTION LONGEST_NS
    monitor thread  ── beat()  ten times a second          ──▶ BEAT_NS FOUND
    agent           ── polls both, and writes              ──▶ FAULT_ORDER (failure injection), HOLD (the end)

After the words come a ring of the newest commits, from which the agent writes the step record, and room for the stack
that `holdfast top` asks for. Each is written first, and then published by one word.

The training thread renews the lease itself: a helper thread would hide a hang that holds the GIL. Behind the page
the same memory takes the stack that a rank writes when the agent, about to end it, asks for it.
"""

from __future__ import annotations

import struct
from enum import IntEnum, unique
from typing import Final, NamedTuple


class StepCommit(NamedTuple):
    """One committed step of one rank."""

    time: float  # seconds since the epoch
    seconds: float  # since the commit before, or since the state was restored
    loss: float  # NaN: the script gives none
    step: int
    tokens: int
    generation: int
    trainer: int


COMMIT: Final = struct.Struct("<dddqqii")
"""A StepCommit in the ring, and in the step record on disk."""
RING: Final = 256
_RING_AT: Final = 1024
_STACK_AT: Final = _RING_AT + RING * COMMIT.size
PAGE_BYTES: Final = 5 * 4096


class Phase(IntEnum):
    """What the training thread does; decides which lease applies."""

    STARTING = 0  # not joined yet: imports, model building
    FORWARD = 1
    BACKWARD = 2
    EXCHANGE = 3  # gradient exchange and norms, own compute
    OPTIMIZER = 4
    SNAPSHOT = 5  # waiting for the copy fence
    WAITING = 6  # blocked on a peer: not this rank's fault
    RECOVERING = 7  # joining, building groups, restoring
    USER = 8  # user code between steps
    VALIDATE = 9
    DONE = 10
    SCRIPT = 11  # in a loop of the user's own, which may wait for peers anywhere


COMPUTE_PHASES: Final = frozenset(
    {Phase.FORWARD, Phase.BACKWARD, Phase.EXCHANGE, Phase.OPTIMIZER, Phase.SNAPSHOT, Phase.VALIDATE}
)
"""Where the training thread runs layers and the optimizer for us."""


class Finding(IntEnum):
    """What the monitor thread sees the training thread at, where it is more than "busy"."""

    NOTHING = 0
    ENDLESS = 1  # in a loop that has no way out
    ABANDONED = 2  # waits without a time limit for another thread, and there is none that could end it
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
    LONGEST_NS = 5  # the longest that one phase has taken so far, waits for peers left out
    GENERATION = 7
    SNAPSHOT_STEP = 8  # newest step wholly copied to the snapshot manager, +1
    FAULT_ORDER = 9  # FaultKind number + 1, written by the agent, cleared by the rank
    FIRED_MASK = 10  # bit i: scripted fault i has fired
    STEP_NS = 11  # duration of the last committed step
    COMMIT_NS = 12  # monotonic clock of the last commit
    SKIPPED = 13  # snapshots skipped
    COMMITS = 14  # counts what was put into the ring
    UNTIL = 15  # the last step that the script wants; 0: not known
    HOLD = 16  # HELD or LET_GO once the job is being stopped; written by the agent
    PARKED = 32  # 1: the training thread has seen HELD, and waits between two steps
    OWED = 17  # 1: a barrier was passed, and the state behind it is not wholly copied yet
    OWN_END = 18  # 1: the script has a handler of its own for SIGTERM, monitor thread
    FOUND = 19  # ACTION << 8 | Finding: what was found belongs to that action only
    THREAD = 20  # the kernel's number of the training thread
    STACK_SIGNAL = 21  # makes the process write its stack behind this page; 0: it cannot
    FIRST_LAYER = 22  # of those that this rank runs, +1; 0: a script with a loop of its own
    LAST_LAYER = 23
    STACK_ASKED = 24  # names a request for the training thread's stack; 0: none; written by the agent
    STACK_GIVEN = 25  # the request that was answered last, monitor thread


HELD: Final = 1
"""Of Word.HOLD: begin no step, and report none."""
LET_GO: Final = 2
"""Of Word.HOLD: the job is being stopped, and this process may go on to end itself."""


class LeasePage:
    """View of a lease page over any writable buffer of PAGE_BYTES bytes."""

    def __init__(self, buffer: memoryview) -> None:
        if buffer.nbytes < PAGE_BYTES:
            raise ValueError(f"a lease page has {PAGE_BYTES} bytes, got {buffer.nbytes}")
        self._bytes = buffer[:PAGE_BYTES].cast("B")
        self._words = self._bytes.cast("Q")

    def get(self, word: Word) -> int:
        """Value of one word."""
        return self._words[word]

    def set(self, word: Word, value: int) -> None:
        """Store one word (a single 8-byte store)."""
        self._words[word] = value & 0xFFFF_FFFF_FFFF_FFFF

    def renew(self, now_ns: int, phase: Phase) -> None:
        """The training thread made progress and is now in `phase`.

        The phase comes last, and a watcher reads it first: after a long wait for a peer, that the phase is one that may
        not take so long must never be seen without the progress that began it.
        """
        words = self._words
        words[Word.PROGRESS_NS] = now_ns
        words[Word.ACTION] = words[Word.ACTION] + 1
        words[Word.PHASE] = phase

    def add_commit(self, commit: StepCommit) -> None:
        """Put a step into the ring, over the oldest one: the writer never waits for the reader."""
        count = self._words[Word.COMMITS]
        COMMIT.pack_into(self._bytes, _RING_AT + count % RING * COMMIT.size, *commit)
        self._words[Word.COMMITS] = count + 1

    def commits(self, since: int) -> tuple[int, bytes]:
        """How many commits there were, and those after the first `since` that the ring still holds, packed."""
        count = self._words[Word.COMMITS]
        ring = bytes(self._bytes[_RING_AT:_STACK_AT]) * 2
        # Counted again: what the writer reached during the copy, or is writing now, may be torn.
        first = min(count, max(since, self._words[Word.COMMITS] + 1 - RING))
        return count, ring[first % RING * COMMIT.size :][: (count - first) * COMMIT.size]

    def give_stack(self, request: int, text: str) -> None:
        """Answer a request for the stack; the text is cut to the room there is."""
        room = PAGE_BYTES - _STACK_AT
        self._bytes[_STACK_AT:] = text.encode(errors="replace")[:room].ljust(room, b"\0")
        self._words[Word.STACK_GIVEN] = request

    @property
    def stack(self) -> str:
        """The answer to the newest request for the stack; empty while there is none."""
        if self._words[Word.STACK_GIVEN] != self._words[Word.STACK_ASKED]:
            return ""
        return bytes(self._bytes[_STACK_AT:]).rstrip(b"\0").decode(errors="replace")

    def find(self, finding: Finding, action: int) -> None:
        """The monitor thread saw the training thread at `finding`, while it was at `action`."""
        self._words[Word.FOUND] = action << 8 | finding

    @property
    def finding(self) -> Finding:
        """What was found of the action under way."""
        action, number = divmod(self.get(Word.FOUND), 1 << 8)
        known = action == self.get(Word.ACTION) and number in _FINDINGS
        return Finding(number) if known else Finding.NOTHING

    @property
    def phase(self) -> Phase:
        """What the training thread last said it does."""
        return Phase(self._words[Word.PHASE])

    def release(self) -> None:
        """Drop the view so that the mapping under it can be closed."""
        self._words.release()
        self._bytes.release()
