"""`verify`: list every fault of a checkpoint by file, tensor and byte range. Nothing is repaired.

The exit code is 0 if there are no faults, 3 if the only faults are missing data, and 1 otherwise.

Invariants: if the checkpoint has digests, --full detects every changed byte, and if it has none, the output says so.
The output lists every file that was not checked.
"""

import argparse
import contextlib
import itertools
import random
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from holdfast.proto.inputs.text import LFS_HINT
from holdfast.proto.units import format_size

from ..remote.location import Place
from ..universal.accounting import UNACCOUNTED, notes_of, unaccounted
from ..universal.chunks import digest, stored_offsets
from ..universal.errors import CheckpointError, ObjectStoreError, ignoring_faults
from ..universal.file_kinds import NO_LOSS
from ..universal.files import AnyFiles, open_files
from ..universal.lfs_hint import is_lfs_pointer
from ..universal.model import Checkpoint, Slab, TensorState
from ..universal.open import open_checkpoint
from ..universal.tools.verify import FileFault, digested, stored_bytes, unchecked_files
from ..universal.tools.verify import verify as verify_checkpoint
from .arguments import Parser, share
from .console import Console, unchecked_json, unchecked_lines
from .source import open_reader, resolve

EXAMPLES: Final = """\
  holdfast ckpt verify run/step-00000100
  holdfast ckpt verify run --sample 0.05
  holdfast ckpt verify --quick checkpoints/global_step100
  holdfast ckpt adopt checkpoints/global_step100 --digest && holdfast ckpt verify checkpoints/global_step100"""


def add(parser: Parser) -> None:
    parser.add_argument("path", help="checkpoint in any supported format, or a run folder")
    how = parser.add_mutually_exclusive_group()
    how.add_argument(
        "--quick", action="store_true", help="check structure, sizes and completeness without reading tensor data"
    )
    how.add_argument("--full", action="store_true", help="check every byte against its digest (default)")
    how.add_argument(
        "--sample",
        type=share,
        default=0.0,
        metavar="P",
        help="like --quick, and also check about this fraction of the chunks",
    )
    parser.add_argument(
        "--seed", type=int, default=0, help="random seed that selects the chunks for --sample (default: 0)"
    )


def run(arguments: argparse.Namespace, console: Console) -> int:
    path, is_holdfast = resolve(arguments.path)
    mode = "quick" if arguments.quick else "sample" if arguments.sample else "full"
    target: Checkpoint | Place = path if is_holdfast else _with_all_files(arguments, console)
    found, read, proven = _verify(target, mode, arguments, console)
    root = target.root if isinstance(target, Checkpoint) else target
    for file in dict.fromkeys(fault.file for fault in found if fault.kind != "unexpected"):
        if isinstance(root, Path) and is_lfs_pointer(root / file):
            console.note(f"{file} is {LFS_HINT}")
    if mode != "quick" and not proven and not found:
        console.note("no digests: only the structure was verified; `holdfast ckpt adopt --digest` adds them")
    for note in notes_of(target) if isinstance(target, Checkpoint) else ():
        console.note(note)
    unchecked = _unchecked(target, arguments, console)
    covered = all(reason in NO_LOSS for reason in unchecked.values())
    value = {
        "path": str(path),
        "mode": mode,
        "ok": not found,
        "proven": proven and covered and mode == "full" and not found,
        "bytes": read,
        "findings": [_as_json(finding) for finding in found],
        "unchecked": unchecked_json(unchecked),
    }
    *lines, verdict = _lines(path, mode, found, read, proven=proven)
    caveat = "" if covered or found else "; some files were not checked"
    if UNACCOUNTED in unchecked.values() and not found:
        verdict = f"{path}: no fault in what was read"
        caveat = "; some tensors are not supported"
    console.result(value, [*lines, *unchecked_lines(unchecked), verdict + caveat])
    return code_of(found)


def _with_all_files(arguments: argparse.Namespace, console: Console) -> Checkpoint:
    with open_reader(arguments, arguments.path, console, layer_numbers=True) as reader:
        return reader.checkpoint


def _unchecked(target: Checkpoint | Place, arguments: argparse.Namespace, console: Console) -> dict[str, str]:
    with ignoring_faults():  # the reason why it does not open is already among the faults
        checkpoint = target if isinstance(target, Checkpoint) else _with_all_files(arguments, console)
        return unchecked_files(checkpoint) | dict.fromkeys(unaccounted(checkpoint), UNACCOUNTED)
    return {}


def _verify(
    target: Checkpoint | Place, mode: str, arguments: argparse.Namespace, console: Console
) -> tuple[list[FileFault], int, bool]:
    """Return the faults, the number of tensor bytes checked, and whether all tensors have digests."""
    try:
        checkpoint = target if isinstance(target, Checkpoint) else open_checkpoint(target)
    except ObjectStoreError:
        raise
    except CheckpointError:  # verify() reports the error as a fault
        return verify_checkpoint(target, "quick" if mode != "full" else "full", jobs=arguments.jobs), 0, False
    total = stored_bytes(checkpoint)
    reached = 0

    def progress(done: int, _: int) -> None:
        nonlocal reached
        reached = done

    with console.progress("verify", total if mode == "full" else 0, lambda: reached):
        found = verify_checkpoint(target, "full" if mode == "full" else "quick", progress, jobs=arguments.jobs)
    if mode == "sample":
        sampled, reached = sample(checkpoint, arguments.sample, arguments.seed)
        found = sorted({*found, *sampled})
    return found, reached, digested(checkpoint)


def sample(checkpoint: Checkpoint, part: float, seed: int) -> tuple[list[FileFault], int]:
    """Check about the fraction `part` of the chunks, selected only by `seed`. Return the faults and bytes read."""
    chance = random.Random(seed)
    found = []
    with contextlib.closing(open_files(checkpoint.root, links=checkpoint.foreign)) as files:
        for chunk in chunks_of(checkpoint):
            fault = chunk.fault(files) if chance.random() < part else None
            if fault is not None:
                found.append(FileFault(chunk.slab.span.file, *chunk.in_file, *chunk.tensor.key, *fault))
        return found, files.bytes_read


@dataclass(frozen=True, slots=True)
class DigestedChunk:
    """A chunk that has a digest."""

    tensor: TensorState
    slab: Slab
    digest: str
    low: int
    high: int
    """Byte range within the slab's span."""

    @property
    def in_file(self) -> tuple[int, int]:
        return self.slab.span.offset + self.low, self.slab.span.offset + self.high

    def fault(self, files: AnyFiles) -> tuple[str, str] | None:
        """Return the FileFault kind and message if the chunk is missing or corrupt, otherwise None."""
        data = bytearray(self.high - self.low)
        try:
            files.read_into(self.slab.span.file, self.slab.span.offset + self.low, data)
        except ObjectStoreError:
            raise
        except CheckpointError as error:
            return "missing", str(error)
        return None if digest(data) == self.digest else ("digest", "a digest differs")


def chunks_of(checkpoint: Checkpoint) -> Iterator[DigestedChunk]:
    """Yield all chunks that have a digest, tensor by tensor."""
    for _, tensor in sorted(checkpoint.states.items()):
        for slab in tensor.slabs:
            offsets = stored_offsets(slab) if slab.digests else [0]
            for index, (low, high) in enumerate(itertools.pairwise(offsets)):
                yield DigestedChunk(tensor, slab, slab.digests[index], low, high)


def code_of(found: list[FileFault]) -> int:
    """Return the exit code: 0 without faults, 3 if all faults are missing data, otherwise 1."""
    if not found:
        return 0
    return 3 if all(finding.kind == "missing" for finding in found) else 1


def _as_json(finding: FileFault) -> dict[str, Any]:
    return {
        "kind": finding.kind,
        "file": finding.file,
        "range": [finding.start, finding.stop],
        "name": finding.name,
        "state": finding.state,
        "message": finding.message,
    }


def describe(finding: FileFault) -> str:
    """Format a fault as one line."""
    where = f" bytes {finding.start}-{finding.stop}" if finding.stop else ""
    whose = f" of {finding.name}:{finding.state}" if finding.name else ""
    return f"{finding.kind}: {finding.file or 'checkpoint'}{where}{whose}: {finding.message}"


def _lines(path: Place, mode: str, found: list[FileFault], read: int, *, proven: bool) -> list[str]:
    if found:
        count = f"{len(found)} fault{'s' if len(found) > 1 else ''}"
        broken = any(finding.kind != "copies" for finding in found)
        hint = "; next: `holdfast ckpt repair` rebuilds chunks from copies" if code_of(found) == 1 and broken else ""
        return [*(describe(finding) for finding in found), f"{path}: {count}{hint}"]
    how = {"quick": "structure", "sample": f"structure and {format_size(read)}", "full": f"all {format_size(read)}"}[
        mode
    ]
    return [f"{path}: ok ({how if proven or mode == 'quick' else 'structure; no digests'})"]
