"""The saver's child that runs `holdfast ckpt export` for each checkpoint of a job (saver/exporter.py).

    stdin    a JSON line with the arguments of Worker.event_of() for each export; at end of file, one is abandoned
    stdout   a JSON line for each: any event to report, a "reason" if there is no folder, "taken" if it has another name

A folder is written in a hidden one beside it, and the commit point is a rename. Invariants:

* only a folder whose RECORD names this experiment is replaced, and deleted only if it is as it was written;
* a hidden folder is renamed before it is deleted, so that a process that still writes there cannot publish it.
"""

import contextlib
import io
import json
import os
import re
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NoReturn

from holdfast.proto.errors import HoldfastError

from ..saver.disk_space import exceeds_quota, may_not_fit
from ..saver.experiment import stored_in
from ..saver.interval import Interval, parse_interval, period_of
from ..saver.step_selection import BEST_STEP, name_of
from ..universal.disk import Disk, refuse_existing
from ..universal.folder_moves import files_in, is_unfinished, publish, remove_unfinished, withdraw
from ..universal.manifest import COMMIT
from ..universal.own_files import is_taken, own_place, read_record
from ..universal.retention import committed, entry_names
from . import app

RECORD: Final = ".holdfast/export.json"
"""In each model folder: its experiment, checkpoint and files. The checkpoint tools do not copy that subfolder."""
NO_CONFIG: Final = (
    "it has only weights: from_pretrained() also needs the configuration, which a job records only if a model of "
    "transformers or PEFT has all of its parameters"
)
STEP: Final = re.compile(r"step-(\d{8,15})(?:-best-\d+)?(-\d+)?\Z")
"""The name of a model folder or a checkpoint."""
_HIDDEN: Final = ".holdfast-export-"


@dataclass(frozen=True, slots=True)
class Origin:
    """The experiment that a checkpoint belongs to, and its folder."""

    folder: Path
    id: str
    earlier_path: str

    @staticmethod
    def of(checkpoints: Path) -> Origin:
        """That of the checkpoints in a folder."""
        folder = checkpoints.resolve()
        stored = stored_in(folder)
        return Origin(folder, stored.id, stored.earlier_path) if stored else Origin(folder, "", str(folder))

    def has_exported(self, target: Path) -> bool:
        """Whether this experiment wrote the model folder. A copy of an experiment that still exists is another."""
        record = {} if target.is_symlink() else _record(target)
        if not record.get("experiment"):
            return bool(self.earlier_path) and Path(str(record.get("checkpoint"))).is_relative_to(self.earlier_path)
        then = Path(str(record.get("folder")))
        original = stored_in(then) if then.is_dir() and not then.samefile(self.folder) else None
        return record["experiment"] == self.id and (original is None or original.id != self.id)


class Worker:
    """Writes one model folder at a time."""

    def __init__(self) -> None:
        self._disk = Disk()
        self._staging: Path | None = None
        self._tidied: set[Path] = set()

    def event_of(
        self,
        source: Path,
        checkpoints: Path,
        exports: Path,
        *,
        was_full: bool = False,
        every: str = "0",
        dtype: str = "",
    ) -> dict[str, Any]:
        """Export a checkpoint unless it, or its interval of `every`, has a folder.

        `was_full` says that a checkpoint has found no space.
        """
        wanted = exports / source.relative_to(checkpoints).with_name(name_of(int(source.name.removeprefix("step-"))))
        target = wanted
        earlier = self._staging
        try:
            target = wanted = wanted.with_name(wanted.name + _suffix_of(source))
            origin = Origin.of(checkpoints)
            if not _is_due(source, wanted, origin, parse_interval(every)):
                return {}
            self._tidy(wanted)
            if is_taken(wanted):
                target = own_place(wanted, lambda path: _is_current(source, path) or origin.has_exported(path))
            event = (
                {} if _is_current(source, target) else self._export(source, target, origin, dtype, was_full=was_full)
            )
        except (HoldfastError, OSError) as error:
            if not committed(source):
                reason = "its checkpoint was removed first, as happens when the disk is full"
                return {} if _record(target) and target == wanted else {"event": "export_skipped", "reason": reason}
            if not _is_current(source, target):  # Otherwise another host was first.
                staging = self._staging if self._staging != earlier else None
                is_withdrawn = staging is not None and not staging.exists() and target.parent.exists()
                # A stop or another host has ended it, which only calls for another try.
                return {"reason": str(error)} if is_withdrawn else {"event": "export_failed", "reason": str(error)}
            event = {}
        finally:
            self.discard()
        return event if target == wanted else event | {"path": str(target), "taken": str(wanted)}

    def discard(self) -> None:
        """Remove the unfinished export, if there is one (any thread)."""
        if (staging := self._staging) is not None:
            self._remove(staging)

    def _remove(self, hidden: Path) -> None:
        with contextlib.suppress(OSError):  # The next launch tries again.
            withdraw(hidden, _hidden_in(hidden.parent), self._disk)

    def _tidy(self, target: Path) -> None:
        if target.parent not in self._tidied:
            self._tidied.add(target.parent)
            for path in filter(_is_staging, target.parent.glob(_HIDDEN + "[0-9a-f]" * 16)):
                self._remove(path)
        if is_unfinished(target):
            remove_unfinished(target, self._disk)

    def _export(self, source: Path, target: Path, origin: Origin, dtype: str, *, was_full: bool) -> dict[str, Any]:
        started = time.monotonic()
        record: dict[str, Any] = {
            "experiment": origin.id,
            "folder": str(origin.folder),
            "checkpoint": str(source.resolve()),
            "commit": (source / COMMIT).read_bytes().hex(),
            "time": _time_of(source),
        }
        options = ["--dtype", dtype, "--allow-lossy"] if dtype else []
        staging = _hidden_in(target.parent)
        staging.mkdir(parents=True)
        self._staging = staging
        model = staging / "new"
        _check_room(source, model, options, was_full=was_full)
        result = _command(source, model, *options)
        (model / RECORD).parent.mkdir()
        self._disk.write_file(model / RECORD, json.dumps(record | {"files": [*files_in(model), RECORD]}).encode())
        self._disk.fsync_directory((model / RECORD).parent)
        self._disk.fsync_directory(model)
        if origin.has_exported(target) and not _is_current(source, target):
            if _is_as_written(target):
                withdraw(target, staging / "old", self._disk)
            else:  # The user has added files, such as scores, which describe the earlier weights.
                publish(target, target.with_name(f"replaced-{target.name}-{os.urandom(4).hex()}"), self._disk)
        refuse_existing(target)
        publish(model, target, self._disk)
        self._disk.fsync_directory(target.parent)
        facts = {"bytes": result["bytes_written"], "seconds": round(time.monotonic() - started, 3)}
        notes = [f"`holdfast ckpt export` notes: {note}" for note in result["notes"]]
        if not any((target / name).exists() for name in ("config.json", "adapter_config.json")):
            notes.insert(0, NO_CONFIG)
        return {"event": "export_written", "path": str(target), **facts, "notes": notes}


def _is_due(source: Path, wanted: Path, origin: Origin, every: Interval) -> bool:
    """Whether no earlier model folder of this experiment is in the checkpoint's interval."""
    if not every:
        return True
    step = int(source.name.removeprefix("step-"))
    named = [(int(match[1]), name) for name in entry_names(wanted.parent) if (match := STEP.match(name))]
    earlier = ((other, wanted.parent / name) for other, name in sorted(named, reverse=True) if other < step)
    for other, folder in earlier:
        if origin.has_exported(folder):
            then_s = _record(folder).get("time")
            before = period_of(other, then_s if isinstance(then_s, float) else 0.0, every)
            return period_of(step, _time_of(source), every) > before
    return period_of(step, _time_of(source), every) > 0


def _topic_of(source: Path) -> dict[str, Any]:
    return read_record(source / "state" / "trainer.json") or {}


def _suffix_of(source: Path) -> str:
    """A folder with a step's plain name has that step's weights."""
    best = _topic_of(source).get("metrics", {}).get(BEST_STEP)
    return f"-best-{int(best):08d}" if best else ""


def _time_of(source: Path) -> float:
    time_s = _topic_of(source).get("time")
    return time_s if isinstance(time_s, float) else time.time()


def _hidden_in(folder: Path) -> Path:
    return folder / f"{_HIDDEN}{os.urandom(8).hex()}"


def _is_staging(path: Path) -> bool:
    with contextlib.suppress(OSError):
        return not path.is_symlink() and all(name.startswith(("new", "old", ".")) for name in os.listdir(path))
    return False


def _record(folder: Path) -> dict[str, Any]:
    """The folder's RECORD, which is empty unless a job has exported it."""
    with contextlib.suppress(OSError):
        return read_record(folder / RECORD) or {}
    return {}


def _is_as_written(folder: Path) -> bool:
    """Whether a model folder has only the files in its record, which was written last, and names an experiment."""
    record = _record(folder)
    written_ns = (folder / RECORD).stat().st_mtime_ns
    listed = record["files"] if record.get("experiment") and isinstance(record.get("files"), list) else []
    return all(name in listed and (folder / name).lstat().st_mtime_ns <= written_ns for name in files_in(folder))


def _is_current(source: Path, target: Path) -> bool:
    """Whether the folder is of this very checkpoint, and not of an earlier training of its step."""
    with contextlib.suppress(OSError):
        return _record(target).get("commit") == (source / COMMIT).read_bytes().hex()
    return False


def _check_room(source: Path, model: Path, options: list[str], *, was_full: bool) -> None:
    """Model folders are never pruned, so they must not take the space or the quota that checkpoints need."""
    if source.stat().st_dev != model.parent.stat().st_dev:
        return
    nbytes = _command(source, model, "--dry-run", *options)["bytes_written"]
    if may_not_fit(source, beside_bytes=nbytes) or exceeds_quota(source, beside_bytes=nbytes, may_write=was_full):
        raise HoldfastError("the remaining space or quota is needed for the next checkpoint; remove old model folders")


def _command(source: Path, target: Path, *options: str) -> dict[str, Any]:
    """Return the result of `holdfast ckpt export` with the notes that it has printed, or raise its error."""
    with contextlib.redirect_stdout(io.StringIO()) as result, contextlib.redirect_stderr(io.StringIO()) as errors:
        code = app.main(["export", str(source), str(target), "--json", "--drop-modules", *options])
    if code:
        raise HoldfastError(errors.getvalue().splitlines()[-1].replace(": error: ", ": ", 1))
    notes = [line.partition(": note: ")[2] for line in errors.getvalue().splitlines() if ": note: " in line]
    return {**json.loads(result.getvalue()), "notes": notes}


def main() -> NoReturn:
    """Serve the saver until it closes stdin or dies."""
    worker = Worker()

    def serve(line: str) -> None:
        try:
            *paths, options = json.loads(line)
            event = worker.event_of(*map(Path, paths), **options)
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
