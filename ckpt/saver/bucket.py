"""A folder of checkpoints in object storage: the checks before a job starts, and the removal of abandoned uploads."""

from __future__ import annotations

import logging
import os

from ..remote.location import Location
from ..universal.disk import explained
from ..universal.retention import committed, remove_objects
from ..universal.write.object_commit import finish, sweep
from .step_selection import NAME, trainer_folders

log = logging.getLogger("holdfast.saver")


def prepare(folder: Location) -> None:
    """Check that a job can write to the folder, and finish the commits that an earlier job left incomplete.

    Raises:
        CheckpointError: The store is unreachable or denies a request.
    """
    probe = folder / f".probe-{os.urandom(8).hex()}"
    with explained(folder, "checking access"):
        probe.write_bytes(b"")
        try:
            probe.write_bytes(b"", exclusive=True)
            log.warning("the server of %s ignores conditional writes: never let two jobs write there at once", folder)
        except FileExistsError:
            pass
        probe.unlink()
        for one in (folder, *trainer_folders(folder)):
            assert isinstance(one, Location)
            for path in reversed(one.iterdir()):
                if NAME.match(path.name):
                    if committed(path):
                        break
                    finish(path)


def remove_abandoned(folder: Location, step: int) -> None:
    """Remove the objects and unfinished uploads of failed attempts up to `step`, which is committed.

    Those of later steps stay until a later commit, because their attempts may be under way.
    """

    def is_over(path: str) -> bool:
        match = NAME.match(path.partition("/")[0].removeprefix(".").partition(".tmp-")[0])
        return match is not None and int(match[1]) <= step and "/" in path

    with explained(folder, "removing abandoned uploads"):
        found: dict[str, set[str]] = {}
        for path in filter(is_over, folder.files()):
            name, _, rest = path.partition("/")
            found.setdefault(name, set()).add(rest)
        for name, paths in found.items():
            if name.startswith("."):
                remove_objects(folder / name)
            else:
                sweep(folder / name, paths)
        for path, upload in folder.uploads():
            if is_over(path):
                (folder / path).abort_upload(upload)
