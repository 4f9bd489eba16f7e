"""The saver's child that runs `holdfast ckpt export` for each checkpoint of a job (saver/exporter.py).

    stdin    a JSON line [checkpoint, model folder] for each export; at end of file, a running one is abandoned
    stdout   a JSON line for each: the event to report, or {} for none

A folder is written in a hidden one beside it, and the commit point is a rename. Invariants:

* only a folder whose RECORD names this job's checkpoint is replaced, and only the files in that record are deleted;
* a hidden folder is renamed before it is deleted, so that a process that still writes there cannot publish it.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final, NoReturn

from holdfast.proto.errors import HoldfastError

from ..saver.disk_space import may_not_fit
from ..universal.disk import Disk
from ..universal.folder_moves import is_unfinished, publish, remove_unfinished, withdraw
from ..universal.manifest import COMMIT
from ..universal.retention import committed
from . import app

RECORD: Final = ".holdfast/export.json"
"""In each model folder: its checkpoint and its files. The checkpoint tools do not copy that subfolder."""
NO_CONFIG: Final = (
    "it has only weights: from_pretrained() also needs the configuration, which a job records only if a model of "
    "transformers or PEFT is its only protected module"
)
_HIDDEN: Final = ".holdfast-export-"


class Worker:
    """Writes one model folder at a time."""

    def __init__(self) -> None:
        self._disk = Disk()
        self._staging: Path | None = None
        self._tidied: set[Path] = set()

    def event_of(self, source: Path, target: Path) -> dict[str, Any]:
        """Export a checkpoint unless its folder exists. Returns the event to report, which may be empty."""
        try:
            return self._export(source, target)
        except (HoldfastError, OSError) as error:
            if not committed(source):
                reason = "its checkpoint was pruned first, because exports are too slow or the disk is full"
                return {} if _record(target) else {"event": "export_skipped", "reason": reason}
            is_withdrawn = self._staging is not None and not self._staging.exists() and target.parent.exists()
            if is_withdrawn or _is_current(source, target):
                return {}  # Another host has taken the exports over.
            return {"event": "export_failed", "reason": str(error)}
        finally:
            self.discard()

    def discard(self) -> None:
        """Remove the unfinished export, if there is one (any thread)."""
        staging = self._staging
        self._staging = None
        if staging is not None:
            self._remove(staging)

    def _remove(self, hidden: Path) -> None:
        with contextlib.suppress(OSError):  # The next launch tries again.
            withdraw(hidden, _hidden_in(hidden.parent), self._disk)

    def _export(self, source: Path, target: Path) -> dict[str, Any]:
        started = time.monotonic()
        if target.parent not in self._tidied:
            self._tidied.add(target.parent)
            for path in target.parent.glob(_HIDDEN + "[0-9a-f]" * 16):
                self._remove(path)
        if is_unfinished(target):
            remove_unfinished(target, self._disk)
        if _is_current(source, target):
            return {}
        identity = {"checkpoint": str(source.resolve()), "commit": (source / COMMIT).read_bytes().hex()}
        earlier = _record(target)
        if os.path.lexists(target) and earlier.get("checkpoint") != identity["checkpoint"]:
            raise HoldfastError(f"{target} exists, and was not exported from {source.parent}; move it away")
        staging = _hidden_in(target.parent)
        staging.mkdir(parents=True)
        self._staging = staging
        model = staging / "new"
        _check_room(source, model)
        result = _command(source, model)
        (model / RECORD).parent.mkdir()
        self._disk.write_file(model / RECORD, json.dumps(identity | {"files": [*_files(model), RECORD]}).encode())
        self._disk.fsync_directory((model / RECORD).parent)
        self._disk.fsync_directory(model)
        if earlier and set(_files(target)) <= set(earlier.get("files", ())):
            withdraw(target, staging / "old", self._disk)
        elif earlier:  # The user has added files, such as scores, which describe the earlier weights.
            publish(target, target.with_name(f"replaced-{target.name}-{os.urandom(4).hex()}"), self._disk)
        publish(model, target, self._disk)
        self._disk.fsync_directory(target.parent)
        facts = {"bytes": result["bytes_written"], "seconds": round(time.monotonic() - started, 3)}
        notes = [f"`holdfast ckpt export` notes: {note}" for note in result["notes"]]
        if not any((target / name).exists() for name in ("config.json", "adapter_config.json")):
            notes.insert(0, NO_CONFIG)
        return {"event": "export_written", "path": str(target), **facts, "notes": notes}


def _hidden_in(folder: Path) -> Path:
    return folder / f"{_HIDDEN}{os.urandom(8).hex()}"


def _files(folder: Path) -> list[str]:
    return [path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_symlink() or path.is_file()]


def _record(folder: Path) -> dict[str, Any]:
    """The folder's RECORD, which is empty unless a job has exported it."""
    with contextlib.suppress(OSError, TypeError, ValueError):
        return dict(json.loads((folder / RECORD).read_bytes()))
    return {}


def _is_current(source: Path, target: Path) -> bool:
    """Whether the folder is of this very checkpoint, and not of an earlier training of its step."""
    with contextlib.suppress(OSError):
        return _record(target).get("commit") == (source / COMMIT).read_bytes().hex()
    return False


def _check_room(source: Path, model: Path) -> None:
    """Model folders are never pruned, so they must not take the space that checkpoints need on the same disk."""
    if source.stat().st_dev != model.parent.stat().st_dev or not may_not_fit(source, copies=2):
        return
    if may_not_fit(source, beside_bytes=_command(source, model, "--dry-run")["bytes_written"]):
        raise HoldfastError("the disk's remaining space is needed for the next checkpoint; remove old model folders")


def _command(source: Path, target: Path, *options: str) -> dict[str, Any]:
    """Return the result of `holdfast ckpt export` with the notes that it has printed, or raise its error."""
    with contextlib.redirect_stdout(io.StringIO()) as result, contextlib.redirect_stderr(io.StringIO()) as errors:
        code = app.main(["export", str(source), str(target), "--json", *options])
    if code:
        raise HoldfastError(errors.getvalue().splitlines()[-1].replace(": error: ", ": ", 1))
    notes = [line.partition(": note: ")[2] for line in errors.getvalue().splitlines() if ": note: " in line]
    return {**json.loads(result.getvalue()), "notes": notes}


def main() -> NoReturn:
    """Serve the saver until it closes stdin or dies."""
    worker = Worker()

    def serve(line: str) -> None:
        try:
            event = worker.event_of(*map(Path, json.loads(line)))
        except Exception as error:  # The saver waits for an answer, also after a bug.
            event = {"event": "export_failed", "reason": repr(error)}
        os.write(1, json.dumps(event).encode() + b"\n")

    thread = ThreadPoolExecutor(1)
    for line in sys.stdin:
        thread.submit(serve, line)
    worker.discard()
    os._exit(0)


if __name__ == "__main__":
    main()
