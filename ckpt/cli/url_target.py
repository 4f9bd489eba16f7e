"""Lets a verb write to a URL: streamed like a saver's checkpoint, or written to a temporary folder and then uploaded.

The object that makes a reader accept the output goes last: COMMIT, or another format's index, metadata or pointer
file. A failed upload removes its objects in the reverse order. If the process is killed, they remain without that last
object. A URL that already holds an object is refused.
"""

import contextlib
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

from ..remote.location import Location, Place
from ..remote.retry import within
from ..universal.disk import explained, refuse_existing
from ..universal.errors import CheckpointError
from ..universal.files import BLOCK_BYTES
from ..universal.folder_moves import commit_order
from ..universal.manifest import MANIFEST
from ..universal.read import Reader
from ..universal.retention import remove_objects
from ..universal.view import blocks
from ..universal.write.save import Part
from ..universal.write.writer import Details
from .console import Console

CLEAN_UP_S: Final = 30.0


def stream_holdfast(reader: Reader, target: Location, details: Details, *, archive: bool) -> int:
    """Upload a reader's tensors as a checkpoint in Holdfast's format. Return the bytes of the tensors."""
    from ..universal.write import object_commit, upload

    parts = [
        Part(*one.key, one.dtype, one.shape, *block, partial(reader.read, *one.key, block), one.role)
        for one in reader.checkpoint.states.values()
        for block in list(blocks(one)) or [(0, 0)]
    ]
    attempt = object_commit.new_id()
    try:
        payload = upload.upload_payload(target, parts, checkpoint_id=attempt, archive=archive)
        files = {name: bytes(reader.opaque(name)) for name in reader.checkpoint.opaque}
        object_commit.commit(payload, details, archive=archive, opaque=files)
    except BaseException as error:
        try:
            with within(CLEAN_UP_S):
                paths = target.files()
                if MANIFEST in paths and attempt.encode() in (target / MANIFEST).read_bytes():
                    remove_objects(target)
                for path in paths:  # the objects of another writer stay
                    if object_commit.attempt_of(path) == attempt:
                        (target / path).unlink()
        except OSError:
            _mention_remains(error, target)
        raise
    return sum(slab.span.nbytes for one in payload.states.values() for slab in one.slabs)


def _mention_remains(error: BaseException, target: Location) -> None:
    if isinstance(error, CheckpointError):
        error.fields["next"] = f"objects may remain under {target}; remove them before you try again"


def scratch_of(target: Place) -> Path:
    """Return a local path on the file system that the output is first written to."""
    return Path(tempfile.gettempdir(), "output") if isinstance(target, Location) else target


@contextlib.contextmanager
def writing(target: Place, console: Console, jobs: int = 1) -> Iterator[Path]:
    """Yield the local path to write the file or folder to. For a URL, it is uploaded if the block succeeds."""
    if not isinstance(target, Location):
        yield target
        return
    refuse_existing(target)
    with tempfile.TemporaryDirectory(prefix="holdfast-output-") as folder:
        output = Path(folder, "output")
        yield output
        names = [path.relative_to(output).as_posix() for path in output.rglob("*") if path.is_file()]
        refuse_existing(target)
        _Upload(output, target).run(commit_order(names) or [[""]], console, jobs)


class _Upload:
    """The upload of a folder, or of a single file, whose relative path is empty."""

    def __init__(self, source: Path, target: Location) -> None:
        self._source, self._target = source, target
        self._started: list[str] = []
        self._sent: dict[str, int] = {}
        self._failed = False

    def run(self, groups: list[list[str]], console: Console, jobs: int) -> None:
        self._sent = {name: 0 for group in groups for name in group}
        total = sum((self._source / name).stat().st_size for name in self._sent)
        pool = ThreadPoolExecutor(jobs, "checkpoint-upload")
        try:
            with console.progress("upload", total, lambda: sum(self._sent.values())):
                for group in groups:
                    list(pool.map(self._file, group))
        except BaseException as error:
            self._failed = True
            pool.shutdown(cancel_futures=True)
            self._remove(error)
            raise
        pool.shutdown()

    def _file(self, name: str) -> None:
        self._started.append(name)
        with explained(self._target / name, "uploading the output"):
            (self._target / name).upload(self._blocks(name), (self._source / name).stat().st_size)

    def _blocks(self, name: str) -> Iterator[bytes]:
        with (self._source / name).open("rb") as file:
            while block := file.read(BLOCK_BYTES):
                if self._failed:
                    raise InterruptedError("the upload was cancelled")
                yield block
                self._sent[name] += len(block)

    def _remove(self, error: BaseException) -> None:
        """Stop at the first failure, so that an object is never removed while the one that commits it may exist."""
        try:
            with within(CLEAN_UP_S):
                for name in reversed(self._started):
                    (self._target / name).unlink()
        except OSError:
            _mention_remains(error, self._target)
