"""Refuses a launch that has trained no step, and differs from the finished job whose state it has got.

    rank 0, at its first restore    moves FOLDER/.finished.json into its notes, and notes each training
    its agent, at exit code 0       conclude(): refuses the launch or not, and writes that file again

Invariant: the file exists only if the folder's last job has ended with exit code 0, or was refused here. Only the end
of a script shows that none of its loops has a step left.
"""

import contextlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final

from holdfast.ckpt.remote.location import Place, locate
from holdfast.ckpt.remote.retry import within
from holdfast.ckpt.saver.step_selection import BRIEF_S
from holdfast.ckpt.universal.own_files import own_place, read_record
from holdfast.proto.errors import HoldfastError

from .fingerprint import Fingerprint, differences, digest, listed

FINISHED: Final = ".finished.json"
REFUSAL: Final = (
    "{folder} holds a finished training that differs from this one in {differences}. No step was trained, so the "
    "script's outputs are those of the finished model. To train a new one, use another --checkpoint-dir. To use the "
    "finished one, pass --resume {folder}"
)
_NOTES: Final = "trainings"


@dataclass(kw_only=True)
class LaunchNotes:
    """What rank 0 leaves for its agent, in the host's private folder. Fingerprints are listed by training."""

    folder: str = ""
    has_trained: bool = False
    paths: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """The configuration files, by option."""
    ours: dict[str, Any] = field(default_factory=dict)
    restored: dict[str, Any] = field(default_factory=dict)
    """Those of the checkpoints. The last job's may differ, if it has only evaluated them."""
    finished: dict[str, Any] = field(default_factory=dict)
    """Those of the folder's last job, if it has ended with exit code 0."""

    @staticmethod
    def read(private: str | Path) -> LaunchNotes:
        """The notes so far. Empty if there are none."""
        with contextlib.suppress(OSError, ValueError):
            return LaunchNotes(**json.loads(Path(private, _NOTES).read_bytes()))
        return LaunchNotes()

    def write(self, private: str | Path) -> None:
        """Replace the notes. A partial file reads as none."""
        with contextlib.suppress(OSError):
            Path(private, _NOTES).write_text(json.dumps(asdict(self)))

    def take_finished(self) -> None:
        """Make this launch the folder's last job, which has not ended."""
        with contextlib.suppress(OSError, HoldfastError), within(BRIEF_S):
            if (record := read_record(path := self._finished_path())) is not None:
                path.unlink()
                self.finished = record

    def conclude(self, *, is_named: bool) -> str:
        """Call if the job would exit with 0. Returns why it is refused, or an empty string."""
        if not self.folder:
            return ""
        found = [] if self.has_trained or is_named else self._differences()
        files = file_digests(self.paths)  # The script may have rewritten one, which is no change by its user.
        record = self.finished if found else {number: ours | {"files": files} for number, ours in self.ours.items()}
        with contextlib.suppress(OSError, HoldfastError), within(BRIEF_S):
            self._finished_path().write_bytes(json.dumps(record).encode())
        return REFUSAL.format(folder=self.folder, differences=listed(found)) if found else ""

    def _finished_path(self) -> Place:
        return own_place(locate(self.folder) / FINISHED, _is_finished_record)

    def _differences(self) -> list[str]:
        for number, stored in self.ours.items():
            ours = Fingerprint.of(stored)
            found = differences(Fingerprint.of(self.restored.get(number, {})), ours)
            if found and differences(Fingerprint.of(self.finished.get(number, {})), ours):
                return found
        return []


def _is_finished_record(path: Place) -> bool:
    record = read_record(path)
    return record is not None and all(isinstance(found, dict) and "files" in found for found in record.values())


def file_digests(paths: Mapping[str, Sequence[str]]) -> dict[str, str]:
    """The `files` of a Fingerprint."""
    found = {}
    for option, names in paths.items():
        with contextlib.suppress(OSError):
            found[option] = digest(b"".join(Path(name).read_bytes() for name in names))
    return found
