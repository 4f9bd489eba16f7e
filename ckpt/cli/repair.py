"""`repair`: restore damaged chunks in place from any source whose bytes match the chunk's digest.

The sources are the copies given with --from and, for weights, the rounded float32 master copy. A chunk is rewritten
only with bytes that match the digest in the manifest, so a repair cannot make anything worse. Missing and truncated
files are restored the same way. MANIFEST and COMMIT cannot be rebuilt and are taken from a copy as they are. The
command ends with a full verification.

The checkpoint must have digests: it is either in Holdfast's format or was adopted with --digest.
"""

import argparse
import os
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final

from ..dtypes import ITEM_BYTES
from ..remote.location import Place
from ..universal.chunks import digest
from ..universal.disk import Disk, explained
from ..universal.errors import CheckpointError, UsageError, ignoring_faults
from ..universal.files import open_files
from ..universal.geometry import boxes_of_flat
from ..universal.manifest import COMMIT, MANIFEST
from ..universal.model import Checkpoint, Region, Slab
from ..universal.objects import read_range
from ..universal.open import load
from ..universal.read import Reader
from ..universal.tools.scan import gaps
from ..universal.tools.verify import verify
from .arguments import Parser, local_only
from .console import Console
from .source import open_path, record_step, resolve
from .verify import DigestedChunk, chunks_of, code_of, describe

EXAMPLES: Final = """\
  holdfast ckpt repair run/step-00000100
  holdfast ckpt repair run/step-00000100 --from /backup/step-00000100
  holdfast ckpt repair run/step-00000100 --from checkpoints/global_step100 --dry-run"""


REST_BYTES_MAX: Final = 256 << 20
"""Upper bound on the size of a file's headers and metadata."""


def add(parser: Parser) -> None:
    parser.add_argument("path", help="a checkpoint in Holdfast's format, or an adopted one")
    parser.add_argument(
        "--from",
        action="append",
        default=[],
        metavar="COPY",
        dest="copies",
        help="a copy to restore from, in any supported format; can be repeated",
    )
    parser.add_argument("--dry-run", action="store_true", help="show what could be rebuilt, and write nothing")


def run(arguments: argparse.Namespace, console: Console) -> int:
    given = local_only(arguments.path, "objects cannot be changed in place: repair a local copy, and upload that")
    found, is_holdfast = resolve(given)
    path = _local(found)
    if not is_holdfast:
        raise UsageError(
            "cannot repair without digests: adopt checkpoints with --digest while they are intact", path=str(path)
        )
    with ExitStack() as stack:
        copies = [stack.enter_context(Reader(open_path(copy))) for copy in arguments.copies]
        made = _restore_manifest(path, copies, dry_run=arguments.dry_run)
        checkpoint = load(path, lambda error: None)
        record_step(console, checkpoint, path)
        with closing(open_files(checkpoint.root, links=checkpoint.home is not None)) as files:
            damages = [chunk for chunk in chunks_of(checkpoint) if chunk.fault(files)]
        damaged = stack.enter_context(Reader(checkpoint))
        lost = []
        for damage in damages:
            data = candidate(damage, damaged, copies)
            if data is None:
                lost.append(damage)
            elif not arguments.dry_run:
                _write_ranges(_local(checkpoint.root) / damage.slab.span.file, [damage.in_file], data)
        rebuilt = len(damages) - len(lost)
        if not arguments.dry_run:
            made += _restore_headers(checkpoint, copies)
    left = [] if arguments.dry_run else verify(path, "full", jobs=arguments.jobs)
    value = {
        "path": str(path),
        "damaged": len(damages),
        "rebuilt": rebuilt,
        "files": made,
        "lost": [f"{d.tensor.name}:{d.tensor.state}" for d in lost],
        "dry_run": arguments.dry_run,
        "ok": not left and not lost,
    }
    word = "could be rebuilt" if arguments.dry_run else "rebuilt"
    state = "" if arguments.dry_run else "; now intact" if not left else f"; {len(left)} faults left"
    lines = [*(f"{name}: restored from a copy" for name in made), *map(_describe_lost, lost), *map(describe, left)]
    console.result(value, [*lines, f"{path}: {len(damages)} damaged chunks, {rebuilt} {word}{state}"])
    return code_of(left) or (1 if lost else 0)


def _local(place: Place) -> Path:
    assert isinstance(place, Path), "only the copies may be at a URL"
    return place


def _describe_lost(damage: DigestedChunk) -> str:
    low, high = damage.in_file
    where = f"{damage.tensor.name}:{damage.tensor.state}, {damage.slab.span.file} bytes {low}-{high}"
    return f"lost: {where}: no copy has these bytes; next: pass another copy with --from"


# ---- chunks -------------------------------------------------------------------------------------------------


def candidate(damage: DigestedChunk, damaged: Reader, copies: list[Reader]) -> bytes | None:
    """Return bytes that match the chunk's digest, taken from a copy or rounded from the master copy, or None."""
    tensor = damage.tensor
    for reader in copies:
        found = _from_file(damage, reader) or _from_tensor(damage, reader, tensor.state, "")
        if found is not None:
            return found
    for reader in (damaged, *copies):
        found = _from_tensor(damage, reader, "fp32", tensor.dtype) if tensor.state == "weight" else None
        if found is not None:
            return found
    return None


def _from_file(damage: DigestedChunk, reader: Reader) -> bytes | None:
    """Read the chunk from the same offset of the same file in the copy. Return None unless the digest matches."""
    data = _read_ranges(reader.checkpoint.root / damage.slab.span.file, [damage.in_file])
    return data if digest(data) == damage.digest else None


def _from_tensor(damage: DigestedChunk, reader: Reader, state: str, dtype: str) -> bytes | None:
    """Read the chunk's elements from the copy, in whatever layout it uses. Return None unless the digest matches."""
    slab, tensor = damage.slab, damage.tensor
    if slab.codec != "raw" or slab.strides is not None:
        return None
    with ignoring_faults():  # the copy may be damaged here too, or its dtype cannot be converted
        other = reader.checkpoint.tensor(tensor.name, state)
        if other.shape != tensor.shape or (not dtype and other.dtype != tensor.dtype):
            return None
        item = ITEM_BYTES[tensor.dtype]
        wanted = regions(slab, damage.low // item, damage.high // item)
        data = b"".join(reader.read(*other.key, part, dtype=dtype) for part in wanted)
        return data if digest(data) == damage.digest else None
    return None


def regions(slab: Slab, low: int, high: int) -> Iterator[Region]:
    """Yield elements [low, high) of a slab as regions of its tensor, in order."""
    if slab.flat is not None:
        yield slab.flat[0] + low, slab.flat[0] + high
        return
    assert slab.box is not None
    for box in boxes_of_flat((low, high), slab.shape):
        yield tuple((start + a, start + b) for (start, _), (a, b) in zip(slab.box, box, strict=True))


# ---- data outside chunks ------------------------------------------------------------------------------------


def _restore_manifest(path: Path, copies: list[Reader], *, dry_run: bool) -> list[str]:
    """Restore MANIFEST and COMMIT from a copy of the same save if they cannot be read. Return the restored names."""
    try:
        load(path, lambda error: None)
        return []
    except CheckpointError as error:
        for reader in copies:
            other = reader.checkpoint.home or reader.checkpoint.root
            if _same_save(path, other):
                if not dry_run:
                    disk = Disk()
                    for name in (MANIFEST, COMMIT):
                        with explained(other / name, "reading a copy"):
                            data = (other / name).read_bytes()
                        with explained(path / name, "repairing a checkpoint"):
                            disk.mkdir(path)
                            disk.replace_file(path / name, data)
                return [MANIFEST, COMMIT]
        raise error


def _same_save(path: Path, other: Place) -> bool:
    """Return whether two folders come from the same save: their MANIFEST or their COMMIT files are identical."""
    pairs = [(path / name, other / name) for name in (MANIFEST, COMMIT)]
    with explained(other, "reading a copy"):
        return any(a.is_file() and b.is_file() and a.read_bytes() == b.read_bytes() for a, b in pairs)


def _restore_headers(checkpoint: Checkpoint, copies: list[Reader]) -> list[str]:
    """Restore the bytes outside all slabs (headers and metadata) from a copy that matches the recorded digest."""
    made = []
    listed = [(checkpoint.root, name, facts) for name, facts in checkpoint.files.items()]
    listed += [(checkpoint.home or checkpoint.root, name, facts) for name, facts in checkpoint.own_files.items()]
    slabs = checkpoint.by_file()
    for base, name, facts in listed:
        held = [slab for _, slab in slabs.get(name, [])] if base == checkpoint.root else []
        ranges = gaps(held, facts.nbytes)
        if not facts.rest or sum(high - low for low, high in ranges) > REST_BYTES_MAX:
            continue
        if _sized(_local(base) / name, facts.nbytes) and digest(_read_ranges(base / name, ranges)) == facts.rest:
            continue
        for reader in copies:
            copy_root = reader.checkpoint.root if base == checkpoint.root else reader.checkpoint.home
            data = _read_ranges(copy_root / name, ranges) if copy_root is not None else b""
            if data and digest(data) == facts.rest:
                _write_ranges(_local(base) / name, ranges, data, facts.nbytes)
                made.append(name)
                break
    return made


def _sized(path: Path, nbytes: int) -> bool:
    """Return whether the file exists and has at least `nbytes`. A longer file is truncated to that size."""
    if not path.is_file() or path.stat().st_size < nbytes:
        return False
    if path.stat().st_size > nbytes:
        with explained(path, "repairing a checkpoint"):
            os.truncate(path, nbytes)
    return True


def _read_ranges(path: Place, ranges: list[tuple[int, int]]) -> bytes:
    """Read byte ranges of a file. The result is short if the file is, and empty if the file cannot be read."""
    with ignoring_faults(), explained(path, "reading a copy", part=path.name):
        return b"".join(read_range(path, low, high) for low, high in ranges)
    return b""


def _write_ranges(path: Path, ranges: list[tuple[int, int]], data: bytes, nbytes: int = -1) -> None:
    """Write `data` over the given ranges of a file. If `nbytes` is given, resize the file to it first."""
    disk = Disk()
    with explained(path, "repairing a checkpoint"):
        disk.mkdir(path.parent)
        with disk.writing(path) as fd:
            if nbytes >= 0:
                os.ftruncate(fd, nbytes)
            at = 0
            for low, high in ranges:
                disk.pwrite(fd, memoryview(data)[at : at + high - low], low)
                at += high - low
