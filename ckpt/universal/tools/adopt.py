"""Adoption: writes a manifest for another framework's checkpoint without moving or changing its files.

    ckpt-step-100/            the original files
    ckpt-step-100.holdfast/   MANIFEST.json (base: "../ckpt-step-100"), state/*.json, COMMIT

An adopted checkpoint opens without its framework's reader. With `digests`, which takes one pass over the files, it can
be verified like a Holdfast checkpoint. Otherwise each file is identified by its size and its first and last bytes.

No payload is written, and nothing below the original root changes. The commit point is the rename of the manifest's
folder; a crash before it leaves only a hidden folder.

The base is a relative path, so the manifest still applies if both folders are moved or uploaded side by side.
"""

import contextlib
import os
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

from ...remote.location import Place
from ..accounting import damaged_files
from ..chunks import chunk_bytes_for, digest
from ..disk import explained, local_path, refuse_existing
from ..duplicate_check import agree
from ..errors import CorruptError
from ..files import Files, probe
from ..geometry import validate
from ..inventory import fates
from ..jsonio import canonical
from ..manifest import COMMIT, MANIFEST, commit_bytes, encode
from ..model import Checkpoint, FileFacts, Slab
from ..read import Reader
from ..write.output import Folder
from .scan import Progress, counting, rest_digest, scan


def default_home(path: Place) -> Place:
    """Return the default manifest folder, which is next to the adopted file or folder."""
    path = path.absolute()
    return path.parent / f"{path.name}.holdfast"


def adopt(
    checkpoint: Checkpoint,
    home: Path | str | None = None,
    *,
    digests: bool = False,
    jobs: int = 2,
    progress: Progress | None = None,
) -> Checkpoint:
    """Write a manifest for the files of an opened checkpoint, and return the adopted checkpoint."""
    root = Path(os.path.abspath(local_path(str(checkpoint.root))))
    target = Path(os.path.abspath(local_path(str(default_home(root)) if home is None else home)))
    refuse_existing(target)
    validate(checkpoint)
    for file, reason in damaged_files(checkpoint).items():
        raise CorruptError(f"a damaged file cannot be adopted: {reason}", file=file, next="restore or remove it")
    if checkpoint.copies:  # a manifest does not list copies, so they must be compared now
        with Reader(checkpoint) as reader:
            agree(reader)
    with contextlib.closing(Files(root, links=True)) as files:
        checkpoint = replace(checkpoint, files=_facts(checkpoint, files))
        if digests:
            checkpoint = _digested(checkpoint, files, jobs, progress)
    texts = {f"state/{topic}.json": canonical(value) for topic, value in checkpoint.metadata.items()}
    adopted = replace(
        checkpoint,
        root=root,
        home=target,
        id=checkpoint.id or os.urandom(16).hex(),
        own_files={path: FileFacts(len(data), digest(data)) for path, data in texts.items()},
    )
    base = f"../{root.name}" if root.parent == target.parent else str(root)
    manifest = encode(adopted, base=base)
    written = {**texts, MANIFEST: manifest, COMMIT: commit_bytes(manifest)}
    with Folder(target) as folder, explained(target, "writing a manifest"):
        folder.folder("state")
        for path, data in written.items():
            folder.disk.write_file(folder.path / path, data, sync=False)
        for path in written:
            folder.disk.fsync_file(folder.path / path)
    return adopted


def covered_files(checkpoint: Checkpoint) -> list[str]:
    """The files that the manifest lists: all that belong to the checkpoint and can be read."""
    return [file for file, fate in fates(checkpoint).items() if fate != "left out"]


def _facts(checkpoint: Checkpoint, files: Files) -> dict[str, FileFacts]:
    """Return the size and probe digest of each file. Raises CorruptError if a slab extends beyond its file."""
    held = checkpoint.by_file()
    facts: dict[str, FileFacts] = {}
    for path in covered_files(checkpoint):
        size = files.size(path)
        for tensor, slab in held.get(path, []):
            if slab.span.stop > size:
                raise CorruptError(
                    "a slab extends beyond the end of its file", name=tensor.name, state=tensor.state, file=path
                )
        facts[path] = FileFacts(size, "", probe(files, path, size))
    return facts


def _digested(checkpoint: Checkpoint, files: Files, jobs: int, progress: Progress | None) -> Checkpoint:
    """Return the checkpoint with digests that cover every byte of its files."""

    held = checkpoint.by_file()
    advance = counting(progress, sum(slab.span.nbytes for members in held.values() for _, slab in members))
    fresh: dict[Slab, Slab] = {}

    def scanned(path: str, known: FileFacts) -> FileFacts:
        before = [slab for _, slab in held.get(path, [])]
        rest = rest_digest(files, path, before, known.nbytes)
        slabs = [replace(s, chunk_bytes=s.chunk_bytes or chunk_bytes_for(s.nbytes), digests=()) for s in before]
        found = [[""] * slab.chunks for slab in slabs]

        def note(index: int, first: int, edges: Sequence[int], digests: list[str]) -> None:
            found[index][first : first + len(digests)] = digests

        scan(files, path, slabs, pool, jobs, note, advance)
        for old, slab, values in zip(before, slabs, found, strict=True):
            fresh[old] = replace(slab, digests=tuple(values))
        return replace(known, rest=rest)

    with ThreadPoolExecutor(jobs, "checkpoint-adopt") as pool:
        facts = {path: scanned(path, known) for path, known in checkpoint.files.items()}
    states = {key: replace(t, slabs=tuple(fresh[slab] for slab in t.slabs)) for key, t in checkpoint.states.items()}
    return replace(checkpoint, states=states, files=facts)
