"""One job for each layout, which meets its faults in turn. Tests read the part of its record that a fault has caused.

    table of a test file: layout ──▶ named faults ──▶ one job, started by its first test ──▶ Record
    a test: episode, ended = scenario(layout, "fault")

A job that fails at one fault hides the later ones. `pytest FILE --fault NAME` leaves out the others and their tests.
"""

import fcntl
import hashlib
import pickle
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest


@dataclass(frozen=True)
class Episode:
    """What happened from the injection of a fault until the next one."""

    events: list[dict[str, Any]]
    output: str
    seen: Any = None
    """What the function that injected the fault has returned."""

    def of(self, kind: str, name: str = "") -> list[Any]:
        """The events of a kind, or their field with this name."""
        return [event[name] if name else event for event in self.events if event["event"] == kind]


@dataclass
class Record:
    """A finished job."""

    ended: Any = None
    episodes: dict[str, Episode] = field(default_factory=dict)


@dataclass(frozen=True)
class Scripted:
    """A fault that the job injects itself, through --faults or through arguments of its script."""

    faults: tuple[str, ...] = ()
    arguments: tuple[str, ...] = ()
    recoveries: int = 1


class Scenarios:
    """Runs the job of a layout when a test first asks for it. All of its tests fail if it has."""

    def __init__(
        self,
        config: pytest.Config,
        table: Mapping[Any, Mapping[str, Any]],
        run: Callable[[Any, dict[str, Any]], Record],
    ) -> None:
        self._alone = config.getoption("fault")
        self._table = table
        self._run = run
        self._results: dict[Any, Record | Exception] = {}

    def __call__(self, layout: Any, fault: str) -> tuple[Episode, Any]:
        """The fault's episode, and the finished job."""
        names = sorted({name for faults in self._table.values() for name in faults})
        if self._alone not in (None, *names):
            pytest.exit(f"--fault {self._alone}: the faults of this table are {', '.join(names)}", returncode=4)
        if self._alone not in (None, fault):
            pytest.skip(f"--fault leaves out {fault!r}")
        if layout not in self._results:
            faults = {name: one for name, one in self._table[layout].items() if self._alone in (None, name)}
            try:
                self._results[layout] = self._run(layout, faults)
            except Exception as error:
                self._results[layout] = error
        result = self._results[layout]
        if isinstance(result, Exception):
            raise result
        return result.episodes[fault], result.ended


def inject_in_turn(
    job: Any, faults: Mapping[str, Callable[[Any], Any]], log: Callable[[], list[Any]], output: Callable[[], str]
) -> Record:
    """Call each function with a running job. A function returns when the job trains again."""
    record = Record()
    for name, inject in faults.items():
        events_before = len(log())
        output_before = len(output())
        try:
            seen = inject(job)
        except Exception as error:
            error.add_note(f"in the fault {name!r}, which `--fault {name}` runs alone")
            raise
        record.episodes[name] = Episode(log()[events_before:], output()[output_before:], seen)
    return record


def divided(ended: Any, faults: Mapping[str, Scripted]) -> Record:
    """Divide the events of a finished job after each fault's last recovery. The last fault gets all that follow."""
    ends = [index + 1 for index, event in enumerate(ended.events) if event["event"] == "recovery"]
    assert len(ends) == sum(fault.recoveries for fault in faults.values()), ended.err
    ends[-1] = len(ended.events)
    record = Record(ended)
    start = 0
    for name, fault in faults.items():
        end = ends[fault.recoveries - 1]
        record.episodes[name] = Episode(ended.events[start:end], ended.err)
        start = end
        del ends[: fault.recoveries]
    return record


def once_in_a_run(folders: pytest.TempPathFactory, key: object, make: Callable[[Path], Any]) -> Any:
    """The result of `make(folder)`, which one of the run's workers computes for all."""
    own = folders.getbasetemp()
    folder = (own.parent if own.name.startswith("popen-gw") else own) / hashlib.sha256(repr(key).encode()).hexdigest()[
        :8
    ]
    folder.mkdir(exist_ok=True)
    result = folder / "result.pickle"
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not result.exists():
            result.write_bytes(pickle.dumps(make(folder)))
    return pickle.loads(result.read_bytes())
