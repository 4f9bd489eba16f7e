"""Compares what a row's two jobs have left, and finds Holdfast's warnings."""

import json
import re
from collections.abc import Iterable
from pathlib import Path

ROUTINE = (
    r"no checkpoint found",
    r"protecting ",
    r".*: starting it again",
    r"no training for \d+ s: waiting for",  # These report a slow start, as on a busy machine.
    r"rank .* has been in starting for \d+ s and is busy",
    r"no progress for \d+ s: .* busy in |the job makes progress again",
    r"a failure will (usually )?repeat ",
    r"stopped by SIGTERM",
    r"recovered in (?!.*(NOT|but |may differ))",
    r"step \d+ saved",
    r"resuming from step",
    r"report: |no time for a report",
)
"""How Holdfast's lines about a start, a kill and a requeue begin. Every other line counts as a warning."""
TRUE_FOR_ALL = (
    "the last step cannot be saved just in time: it has no free buffer",  # Both earlier snapshots are still needed.
    r"rank \d+ on localhost takes \S+ times as long",  # It shares its core.
)
CLOCK = re.compile(r"(?<=tfevents).*|\d{8}-\d{6}|[\w-]+_\d\d-\d\d-\d\d")
"""The parts of file names that differ between any two runs."""
RUN_FOLDER = re.compile(rf"(v\d+-)?({CLOCK.pattern})")
"""Weights are compared even if their folder has another number."""


def unmatched(texts: Iterable[str], patterns: tuple[str, ...]) -> list[str]:
    return [text for text in texts if not any(re.match(pattern, text) for pattern in patterns)]


def warnings(log: str) -> list[str]:
    lines = dict.fromkeys(re.findall(r"(?:\[holdfast\]|holdfast:) (.*)", log))
    return unmatched(lines, ROUTINE)


def _files(job: Path) -> set[str]:
    return {CLOCK.sub("*", str(path.relative_to(job))) for path in job.glob("out/**/*")}


def other_files(folder: Path, added: tuple[str, ...]) -> list[str]:
    original = _files(folder / "original")
    protected = set(unmatched(_files(folder / "protected"), added))
    return sorted(f"{'missing' if name in original else 'extra'} {name}" for name in original ^ protected)


def _tensors(job: Path) -> dict[str, str]:
    files = json.loads((job / "digests.json").read_text().replace(f"{job}/", ""))  # Lightning has paths as keys.
    return {f"{RUN_FOLDER.sub('*', file)}:{name}": digest for file in files for name, digest in files[file].items()}


def other_tensors(folder: Path) -> list[str]:
    """The original's tensors that the protected job lacks, or has with other bits."""
    original = _tensors(folder / "original")
    assert original, "the program's files have no tensors"
    return sorted(name for name, _ in original.items() - _tensors(folder / "protected").items())
