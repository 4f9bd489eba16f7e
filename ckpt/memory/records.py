"""Stores the record that a rank writes after each step, so that it outlives the rank.

    rank ── one frame for each new part, without an answer ──▶ RecordStore ◀── a surviving replica reads it

The snapshot manager has the store of a job on one host. Otherwise the parity service has it, and passes each record on
to another host (parity/record_relay.py). runtime/base/snapshot/local_state.py defines the content.

Invariant: a record becomes visible with its last frame, so a rank that dies while it sends one leaves the earlier ones.
"""

import contextlib
import os
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from holdfast.proto.errors import PeerLost, ProtocolViolation, SnapshotIncomplete
from holdfast.proto.linux import memory_file

from ..ipc.rpc import Call, Channel, Client, FrameLimits, Operations

PART_BYTES: Final = 1 << 20
RETAINED: Final = 3
"""A lost rank may have committed later steps than the one that its replicas hold."""
SEND_S: Final = 2.0
"""A daemon that has stopped delays a step by at most this long."""
WATCH_S: Final = 5.0
"""A request for diverged steps is answered after this long if there are no new ones."""
COMPARED: Final = 256
"""The number of digests that wait for the records of slower ranks."""


class Label(NamedTuple):
    """Whose record it is, and which state it belongs to."""

    rank: int
    generation: int
    step: int
    process: str
    """See proto/linux.py."""
    host: int
    second_host: int
    """The host that gets a copy, or -1."""
    replicated: int
    """Digest of samples of the state that the record leaves out."""
    group: int = -1
    """The first of the ranks that would share a snapshot of this step, or -1 if the rank stores its own."""


@dataclass(frozen=True, slots=True)
class RankLocalState:
    """A part keeps its key for as long as it stays the same."""

    label: Label
    parts: Mapping[str, bytes]


def send_record(channel: Channel, record: RankLocalState, known: Collection[str]) -> None:
    """Send the parts whose keys are not `known` from the rank's previous record on this channel. Raises OSError."""
    *others, last = record.parts
    for key in others:
        if key not in known:
            channel.send({"op": "record_part", "rank": record.label.rank, "key": key}, record.parts[key])
    channel.send({"op": "record_end", "label": record.label, "keys": [*others, last]}, record.parts[last])


def _stop_preempting() -> None:
    """Let this thread wait for its turn on a core, instead of interrupting the rank whose record has woken it."""
    with contextlib.suppress(OSError):
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


class RecordStore:
    """The newest records of each rank. Any thread."""

    def __init__(self, on_record: Callable[[RankLocalState], None] = lambda record: None) -> None:
        self._on_record = on_record
        self._lock = threading.Lock()
        self._records: dict[int, deque[RankLocalState]] = defaultdict(lambda: deque(maxlen=RETAINED))
        self._arriving: dict[int, dict[str, bytes]] = defaultdict(dict)
        self._digests: dict[tuple[int, int, int], int] = {}  # by generation, step and group
        self._diverged: deque[Label] = deque(maxlen=COMPARED)
        self._has_diverged = threading.Condition(self._lock)

    def operations(self, roles: Collection[str]) -> Operations:
        """The operations of a server that has this store."""
        return {
            "record_part": (roles, self._part),
            "record_end": (roles, self._end),
            "record_labels": (roles, lambda call: {"labels": self.labels(call.integer("generation"))}),
            "record_read": (roles, self._read),
            "record_diverged": (roles, self._await_diverged),
        }

    def labels(self, generation: int) -> list[Label]:
        """The labels of a generation's records, in ascending order of their steps for each rank."""
        with self._lock:
            labels = [record.label for records in self._records.values() for record in records]
        return [label for label in labels if label.generation == generation]

    def _part(self, call: Call) -> None:
        with self._lock:
            self._arriving[call.integer("rank")][str(call.header.get("key"))] = bytes(call.payload)

    def _end(self, call: Call) -> None:
        try:
            label = Label(*call.header["label"])
            keys = call.header["keys"]
            with self._lock:
                records = self._records[label.rank]
                if records and records[-1].label.process != label.process:
                    records.clear()
                if not records and label.second_host < 0:
                    _stop_preempting()
                parts = {**(records[-1].parts if records else {}), **self._arriving.pop(label.rank, {})}
                parts[keys[-1]] = bytes(call.payload)
                records.append(record := RankLocalState(label, {key: parts[key] for key in keys}))
                self._compare(label)
        except (LookupError, TypeError) as error:
            raise ProtocolViolation("the record is incomplete", reason=repr(error)[:80]) from None
        self._on_record(record)

    def _compare(self, label: Label) -> None:
        if label.group < 0:
            return
        if self._digests.setdefault((label.generation, label.step, label.group), label.replicated) != label.replicated:
            self._diverged.append(label)
            self._has_diverged.notify_all()
        if len(self._digests) > COMPARED:
            del self._digests[next(iter(self._digests))]

    def _await_diverged(self, call: Call) -> dict[str, Any]:
        generation = call.integer("generation")

        def steps() -> list[int]:
            return sorted({label.step for label in self._diverged if label.generation == generation})

        with self._has_diverged:
            self._has_diverged.wait_for(lambda: steps() != call.header.get("known"), WATCH_S)
            return {"steps": steps()}

    def _read(self, call: Call) -> None:
        with self._lock:
            records = list(self._records.get(call.integer("rank"), ()))
        record = next((record for record in records if list(record.label) == call.header.get("label")), None)
        if record is None:
            raise SnapshotIncomplete("the record has been replaced")
        with open(memory_file("holdfast-record"), "wb") as file:
            file.writelines(record.parts.values())
            file.flush()
            call.answer({"sizes": {key: len(part) for key, part in record.parts.items()}}, fd=os.dup(file.fileno()))


class RecordClient(Client):
    """One rank's connection to its host's store. Methods raise PeerLost if the daemon is gone."""

    def __init__(self, name: str, **hello: Any) -> None:
        limits = FrameLimits(PART_BYTES)
        super().__init__(name, "store of records", limits=limits, timeout_s=5 * SEND_S, hello_s=SEND_S, **hello)
        self._known: Collection[str] = ()

    def write(self, record: RankLocalState) -> None:
        """Send a record. It is stored even if this process dies on return."""
        with self._lock:
            self._channel.until = time.monotonic() + SEND_S
            try:
                send_record(self._channel, record, self._known)
            except OSError as error:
                self._abandon()
                raise PeerLost("lost the store of records", reason=str(error)) from error
            except BaseException:
                self._abandon()
                raise
        self._known = record.parts.keys()

    def labels(self, generation: int) -> list[Label]:
        """See RecordStore."""
        return [Label(*values) for values in self._call("record_labels", generation=generation)["labels"]]

    def diverged(self, generation: int, known: list[int]) -> list[int]:
        """The steps at which ranks of one group have differed. Waits up to WATCH_S while they are the `known` ones."""
        return list(self._call("record_diverged", generation=generation, known=known)["steps"])

    def read(self, label: Label) -> RankLocalState:
        """Fetch a record. Raises SnapshotIncomplete if it is gone."""
        reply = self._call("record_read", want_fd=True, rank=label.rank, label=label)
        with open(reply["fd"], "rb") as file:
            file.seek(0)
            return RankLocalState(label, {key: file.read(size) for key, size in reply["sizes"].items()})

    def fate(self, label: Label, replicas: Collection[int]) -> str:
        """Whether another host has "saved" the step of its record, has it "pending", or has "lost" it."""
        return str(self._call("record_fate", **label._asdict(), replicas=list(replicas))["fate"])
