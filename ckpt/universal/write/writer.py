"""Writes a checkpoint atomically. Data is streamed, in any order and from any thread.

    begin(plan) ──▶ put(name, state, bytes) ... ──▶ commit(details)
    .name.tmp-PLAN/   data in place (staging.py)    fsync ▶ MANIFEST ▶ COMMIT ▶ fsync ▶ rename ▶ fsync parent

The rename is the commit point. A crash before it leaves only a hidden staging folder, which readers ignore and which
`resume=True` continues from its journal. A crash after it leaves the complete checkpoint. The writer neither converts
data nor decides what belongs in a checkpoint. Invariants:

* the target becomes a checkpoint by one rename (folder_moves.py), when its files and COMMIT are durable (except with
  `Unsynced`);
* a staging folder has only one writer: it is locked, or has a unique name if the file system has no locks.
"""

import os
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final, Self

import xxhash

from ..chunks import Buffer
from ..disk import Disk, explained, local_path, refuse_existing
from ..errors import UsageError
from ..folder_moves import publish
from ..geometry import validate
from ..jsonio import canonical
from ..layout import FileLayout, weight_index
from ..manifest import COMMIT, MANIFEST, TOPIC, commit_bytes, encode
from ..model import Checkpoint, FileFacts, Kept, ParamGroup, Region, Span, TensorState, safe_path
from ..retention import remove_hidden
from .journal import FILE_NAME as JOURNAL
from .staging import StagedFiles, WriteOptions

WEIGHT_INDEX: Final = "weights/model.safetensors.index.json"


@dataclass(frozen=True, slots=True, kw_only=True)
class Details:
    """The parts of a checkpoint that are not tensors.

    Attributes:
        metadata: JSON values by topic. Each topic is stored as state/TOPIC.json.
        groups: The optimizer's parameter groups.
        steps: The optimizer step of each parameter.
        aliases: Maps each additional name of a tied parameter to the name that holds its states.
        completeness: For each kind of state, whether it is "exact", "remapped" or "absent".
        parents: The ids of the checkpoints that this one was derived from.
    """

    metadata: Mapping[str, Any] = field(default_factory=dict)
    groups: tuple[ParamGroup, ...] = ()
    steps: Mapping[str, int | float] = field(default_factory=dict)
    aliases: Mapping[str, str] = field(default_factory=dict)
    completeness: Mapping[str, Kept] = field(default_factory=dict)
    parents: tuple[str, ...] = ()


def small_files(details: Details, layout: FileLayout, payload: Iterable[str], *, archive: bool) -> dict[str, bytes]:
    """Return the metadata files and the index of the weights, by path. `payload` has the paths of the other files."""
    for topic in details.metadata:
        if not TOPIC.match(topic):
            raise UsageError("the metadata topic is not a valid file name", topic=repr(topic))
    files = {f"state/{topic}.json": canonical(value) for topic, value in details.metadata.items()}
    if not archive and any(path.startswith("weights/") for path in payload):
        files[WEIGHT_INDEX] = weight_index(layout)
    return files


def described(payload: Checkpoint, details: Details, files: Mapping[str, FileFacts]) -> Checkpoint:
    """Add the details and the list of all files to a checkpoint's tensors, and validate the result."""
    checkpoint = replace(
        payload,
        aliases=dict(details.aliases),
        groups=details.groups,
        steps=dict(details.steps),
        metadata=dict(details.metadata),
        completeness=dict(details.completeness),
        files=files,
    )
    validate(checkpoint)
    return checkpoint


@dataclass(frozen=True, slots=True)
class Assembled:
    """A staging folder that several hosts have already filled. It takes the place of StagedFiles in a Writer.

    The files are not inspected: the hosts that wrote them report their contents.

    Attributes:
        folder: The staging folder. Readers do not treat its name as a checkpoint's.
        id: The checkpoint's unique id.
        layout: The files and the tensors, with their digests.
        facts: The size and header digest of each file, by relative path.
        disk: The disk that holds the folder.
    """

    folder: Path
    id: str
    layout: FileLayout
    facts: Mapping[str, FileFacts]
    disk: Disk

    def finished(self) -> tuple[dict[tuple[str, str], TensorState], dict[str, FileFacts]]:
        """Return the tensors with their digests, and the files."""
        return dict(self.layout.states), dict(self.facts)

    def close(self, *, remove: bool = False) -> None:
        """Finish using the folder.

        Args:
            remove: Delete the folder. A late commit by a host that was declared lost either has all files or fails.
        """
        if remove:
            remove_hidden(self.folder, self.disk)


class Writer:
    """Writes one checkpoint. put() may be called from several threads, and all other methods from only one.

    As a context manager, it removes the staging folder if the block ends without commit(), unless `resume` is set.

    Args:
        target: The checkpoint's folder, which must not exist yet.
        options: How to write. The default is `WriteOptions()`.
        disk: Performs the file system calls. The default is `Disk()`.

    Raises:
        UsageError: `target` is a URL.
    """

    def __init__(self, target: Path | str, options: WriteOptions | None = None, disk: Disk | None = None) -> None:
        self.target: Final = Path(os.path.abspath(local_path(target)))
        self.options: Final = options or WriteOptions()
        self._disk: Final = disk or Disk()
        self._stage: StagedFiles | Assembled | None = None
        self._renamed = False
        self._extra: dict[str, FileFacts] = {}
        self._opaque: dict[str, Span] = {}

    @property
    def stage(self) -> StagedFiles:
        if not isinstance(self._stage, StagedFiles):
            raise UsageError(
                "the writer is not open: begin() was not called, or the write has ended", target=str(self.target)
            )
        return self._stage

    @property
    def bytes_written(self) -> int:
        """Payload bytes written by this process. Chunks reused from an interrupted write are not counted."""
        return self.stage.bytes_written

    def begin(self, states: Iterable[TensorState]) -> None:
        """Lay out and allocate the files, so that a full disk is detected before any data is written.

        Args:
            states: The tensors that will be written. Their slabs are ignored.

        Raises:
            UsageError: The target exists, another process is writing it, the plan is invalid, or begin() was already
                called.
            StorageError: The files cannot be allocated.
        """
        if self._stage is not None:
            raise UsageError("begin() was already called", target=str(self.target))
        refuse_existing(self.target)
        self._stage = StagedFiles(self.target, list(states), self.options, self._disk)

    def take_over(self, filled: Assembled) -> None:
        """Use files that other processes have written, instead of calling begin() and put().

        Args:
            filled: The complete staging folder.

        Raises:
            UsageError: The target exists.
        """
        assert self._stage is None
        refuse_existing(self.target)
        self._stage = filled

    def put(self, name: str, state: str, data: Buffer, region: Region | None = None) -> None:
        """Write a region of a tensor. Regions may arrive in any order, and finished chunks are not written again.

        Args:
            name: The parameter's name.
            state: The state, such as "weight" or "exp_avg".
            data: The region's elements in row-major order.
            region: A box, a flat range, or None for the entire tensor.

        Raises:
            UsageError: The tensor was not passed to begin(), the region or data does not fit it, or the data
                contradicts an earlier put().
            StorageError: The write failed.
        """
        self.stage.put(name, state, data, region)

    def missing(self, name: str, state: str) -> list[tuple[int, int]]:
        """Report which elements of a tensor must still be written.

        Args:
            name: The parameter's name.
            state: The state.

        Returns:
            Sorted flat ranges. For a tiled tensor they are widened to complete rows.

        Raises:
            UsageError: The tensor was not passed to begin().
        """
        return self.stage.missing(name, state)

    def put_opaque(self, name: str, data: bytes | Iterable[bytes]) -> None:
        """Store a file unchanged as state/opaque/NAME.

        Args:
            name: The file's relative path.
            data: The file's content, as bytes or as blocks of bytes.

        Raises:
            UsageError: The name is not a safe relative path or was already used.
        """
        if not safe_path(name) or name in self._opaque:
            raise UsageError("the opaque file's name is invalid or already used", name=repr(name))
        path = f"state/opaque/{name}"
        self._write(path, data)
        self._opaque[name] = Span(path, 0, self._extra[path].nbytes)

    def commit(self, details: Details | None = None) -> Checkpoint:
        """Make the checkpoint visible by renaming its folder. A crash before that leaves only the hidden folder.

        Args:
            details: The parts of the checkpoint that are not tensors.

        Returns:
            The committed checkpoint.

        Raises:
            IncompleteError: Data is missing. The error lists the ranges.
            UsageError: The metadata cannot be stored, or the target exists.
            StorageError: A file system call failed.
        """
        details = details or Details()
        stage, disk = self._filled(), self._disk
        states, facts = stage.finished()
        for path, data in small_files(details, stage.layout, facts, archive=self.options.archive).items():
            self._write(path, data)
        payload = Checkpoint(self.target, "holdfast", states, opaque=dict(self._opaque), id=stage.id)
        checkpoint = described(payload, details, {**facts, **self._extra})
        manifest = encode(checkpoint, parents=details.parents)
        with explained(self.target, "committing a checkpoint"):
            self._sync({**facts, **self._extra})
            disk.write_file(stage.folder / MANIFEST, manifest, sync=self.options.fsync)
            disk.write_file(stage.folder / COMMIT, commit_bytes(manifest), sync=self.options.fsync)
            if self.options.fsync:
                disk.fsync_directory(stage.folder)
            refuse_existing(self.target)
            renamed = publish(stage.folder, self.target, disk, [*checkpoint.files, MANIFEST, COMMIT])
            self._renamed = True
            if self.options.fsync:
                disk.fsync_directory(self.target.parent)
            # Readers ignore the journal, so it can be removed after the commit. Until then a resume needs it.
            disk.unlink(self.target / JOURNAL)
        self._stage = None
        stage.close(remove=not renamed)
        return checkpoint

    def _write(self, path: str, data: bytes | Iterable[bytes]) -> None:
        stage, found = self._filled(), xxhash.xxh3_128()

        def digested() -> Iterator[bytes]:
            for block in (data,) if isinstance(data, bytes) else data:
                found.update(block)
                yield block

        full = stage.folder / path
        with explained(full, "writing a checkpoint"):
            for folder in reversed(Path(path).parents[:-1]):
                self._disk.mkdir(stage.folder / folder)
            size = self._disk.write_blocks(full, digested(), sync=False)  # commit() makes all of them durable
        self._extra[path] = FileFacts(size, found.hexdigest())

    def _sync(self, files: Iterable[str]) -> None:
        """Fsync the metadata files and the folders. The payload was already synced when it was written."""
        if self.options.fsync:
            folder = self._filled().folder
            for path in self._extra:
                self._disk.fsync_file(folder / path)
            for inner in sorted({inner for path in files for inner in Path(path).parents}, reverse=True):
                self._disk.fsync_directory(folder / inner)

    def _filled(self) -> StagedFiles | Assembled:
        return self._stage if isinstance(self._stage, Assembled) else self.stage

    def abort(self, *, keep: bool = False) -> None:
        """End the write without committing.

        Args:
            keep: Keep the staging folder, so that a writer with `resume` can continue it.
        """
        if self._stage is not None:
            stage, self._stage = self._stage, None
            stage.close(remove=not keep and not self._renamed)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.abort(keep=self.options.resume)
