"""Finds all faults in a checkpoint and reports each with its file, tensor and byte range. It repairs nothing.

    quick   checks COMMIT, MANIFEST, metadata, sizes, unknown files and headers, without reading the payload
    full    also checks every chunk of every file against its digest, in one sequential pass

For a checkpoint without digests (in another format, or adopted without them) only the structure can be verified, which
digested() reports. Otherwise, an empty result in full mode means that every byte of every listed file is as written.
"""

import contextlib
import itertools
import os
import threading
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Final, Literal

from ...remote.location import Location, Place
from ..accounting import damaged_files
from ..disk import place_of
from ..duplicate_check import differing
from ..errors import CheckpointError, CorruptError, ObjectStoreError
from ..files import AnyFiles, open_files, probe
from ..geometry import validate
from ..inventory import fates, object_sizes
from ..manifest import COMMIT, MANIFEST, RETAINED
from ..model import Checkpoint, FileFacts, Slab, TensorState
from ..objects import REQUESTS_IN_FLIGHT
from ..open import check_file, load
from ..read import Reader
from ..safetensors_header import read_header
from ..write.journal import FILE_NAME as JOURNAL
from .scan import Progress, counting, gaps, rest_digest, scan

QUICK_REST_BYTES_MAX: Final = 64 << 20
"""Quick mode digests at most this much outside the slabs. Headers are smaller; other formats' gaps may not be."""


@dataclass(frozen=True, slots=True, order=True)
class FileFault:
    file: str
    start: int
    stop: int
    """The byte range in the file, or (0, 0) if the fault concerns the entire file."""
    name: str
    state: str
    """The tensor that the bytes belong to, or ""."""
    kind: str
    """One of missing, size, digest, structure, unexpected and copies."""
    message: str


def digested(checkpoint: Checkpoint) -> bool:
    """Whether full verification covers every byte of the tensors."""
    slabs = [slab for tensor in checkpoint.states.values() for slab in tensor.slabs]
    return all(slab.digests or not slab.span.nbytes for slab in slabs)


def unchecked_files(checkpoint: Checkpoint) -> dict[str, str]:
    """Map each file that verification cannot check, because it has neither digests nor tensors, to the reason."""
    found, held = dict(checkpoint.skipped), checkpoint.by_file()
    for file, fate in fates(checkpoint).items() if checkpoint.foreign else ():
        facts = checkpoint.files.get(file)
        if file in found or file in held or (facts is not None and facts.rest):
            continue
        if facts is not None:
            found[file] = "adopted without digests: only the size and the first and last bytes are known"
        elif checkpoint.home is not None:
            found[file] = "not in the manifest; remove the manifest and adopt again to cover it"
        elif fate == "copied":
            found[file] = "no digests"
    return {file: reason for file, reason in found.items() if file not in damaged_files(checkpoint)}


def stored_bytes(checkpoint: Checkpoint) -> int:
    """Payload bytes that have digests."""
    return sum(s.span.nbytes for tensor in checkpoint.states.values() for s in tensor.slabs if s.digests)


def verify(
    checkpoint: Checkpoint | Place | str,
    mode: Literal["quick", "full"] = "full",
    progress: Progress | None = None,
    *,
    jobs: int = 2,
) -> list[FileFault]:
    """Return the sorted faults of a checkpoint, or [] if there are none."""
    findings: list[FileFault] = []
    if not isinstance(checkpoint, Checkpoint) or checkpoint.format == "holdfast" or checkpoint.home is not None:
        home = checkpoint.home or checkpoint.root if isinstance(checkpoint, Checkpoint) else place_of(checkpoint)
        try:
            checkpoint = load(home, lambda error: findings.append(_from_error(error, "")))
        except CheckpointError as error:
            return [_from_error(error, "")]
        findings += _unexpected(checkpoint)
    else:
        try:
            validate(checkpoint)
        except CheckpointError as error:
            findings.append(_from_error(error, ""))
    findings += [FileFault(file, 0, 0, "", "", "structure", why) for file, why in damaged_files(checkpoint).items()]
    findings += _Pass(checkpoint, mode, progress, jobs).run()
    if mode == "full" and checkpoint.copies and not findings:
        findings += _copies(checkpoint)
    # A broken metadata file is found by load() and again by its digest.
    return sorted({(f.file, f.start, f.stop, f.name, f.state): f for f in findings}.values())


def _copies(checkpoint: Checkpoint) -> list[FileFault]:
    """Report replicas of a parameter that have diverged."""
    message = "differs from the first rank's copy of the same parameter"
    with Reader(checkpoint, verify=False) as reader:
        return [
            FileFault(slab.span.file, slab.span.offset, slab.span.stop, tensor.name, tensor.state, "copies", message)
            for tensor, slab in differing(reader)
        ]


def _from_error(error: CheckpointError, file: str) -> FileFault:
    """Return the fault that an error shows. A failed request to an object store shows none, and is raised again."""
    if isinstance(error, ObjectStoreError):
        raise error
    # The fault's kind depends on the words "digest" and "size" in the message; keep that in mind when rewording errors.
    fields = error.fields
    found = fields.get("range")
    low, high = found if isinstance(found, tuple) and len(found) == 2 and isinstance(found[0], int) else (0, 0)
    kind = "digest" if "digest" in error.message else "missing" if error.exit_code == 3 else "structure"
    if "size" in error.message:
        kind = "size"
    name, state = str(fields.get("name", "")), str(fields.get("state", ""))
    return FileFault(str(fields.get("file", file)), low, high, name, state, kind, str(error))


def _unexpected(checkpoint: Checkpoint) -> list[FileFault]:
    home = checkpoint.home or checkpoint.root
    listed = checkpoint.own_files if checkpoint.home is not None else checkpoint.files
    known = {MANIFEST, COMMIT, JOURNAL, RETAINED, *listed}
    if isinstance(home, Location):
        paths = list(object_sizes(home))
    else:
        paths = [os.path.relpath(f"{folder}/{name}", home) for folder, _, names in os.walk(home) for name in names]
    message = "the manifest does not list this file"
    return [FileFault(path, 0, 0, "", "", "unexpected", message) for path in paths if path not in known]


class _Pass:
    """One pass over the files of a checkpoint."""

    def __init__(self, checkpoint: Checkpoint, mode: str, progress: Progress | None, jobs: int) -> None:
        self._checkpoint = checkpoint
        self._full = mode == "full"
        self._jobs = max(jobs, REQUESTS_IN_FLIGHT) if isinstance(checkpoint.root, Location) else jobs
        self._findings: list[FileFault] = []
        self._lock = threading.Lock()
        self._slabs = checkpoint.by_file()
        self._copied = {span.file for span in checkpoint.opaque.values()}
        self._advance = counting(progress, stored_bytes(checkpoint))

    def run(self) -> list[FileFault]:
        checkpoint = self._checkpoint
        with ThreadPoolExecutor(self._jobs, "checkpoint-verify") as pool:
            self._folder(checkpoint.root, checkpoint.files, pool)
            if checkpoint.home is not None:
                self._folder(checkpoint.home, checkpoint.own_files, pool)
        return self._findings

    def _folder(self, root: Place, listed: Mapping[str, FileFacts], pool: ThreadPoolExecutor) -> None:
        payload = root == self._checkpoint.root
        names = {**dict.fromkeys(self._slabs, FileFacts(-1)), **listed} if payload else listed
        with contextlib.closing(open_files(root, links=self._checkpoint.foreign)) as files:
            for path, facts in sorted(names.items()):
                try:
                    self._file(files, path, facts, pool, payload=payload)
                except CheckpointError as error:
                    self._findings.append(_from_error(error, path))

    def _file(self, files: AnyFiles, path: str, facts: FileFacts, pool: ThreadPoolExecutor, *, payload: bool) -> None:
        held = self._slabs.get(path, []) if payload else []
        size = files.size(path)
        if facts.nbytes >= 0 and payload:
            try:
                check_file(self._checkpoint, path, facts)
            except CorruptError as error:
                self._findings.append(_from_error(error, path))
        truncated = [(tensor, slab) for tensor, slab in held if slab.span.stop > size]
        for tensor, slab in truncated:
            low, high = max(size, slab.span.offset), slab.span.stop
            self._add(path, low, high, tensor, "missing", "the file ends before these bytes")
        slabs = [slab for _, slab in held]
        if facts.rest and size == facts.nbytes:
            rest = sum(high - low for low, high in gaps(slabs, size))
            if (self._full or rest <= QUICK_REST_BYTES_MAX) and rest_digest(files, path, slabs, size) != facts.rest:
                low, high = gaps(slabs, size)[0] if rest else (0, size)
                self._add(path, low, high, None, "digest", "digest mismatch in bytes outside all tensors")
            elif path.endswith(".safetensors") and self._checkpoint.home is None and path not in self._copied:
                self._header(path, slabs)
        if facts.probe and size == facts.nbytes and probe(files, path, size) != facts.probe:
            self._add(path, 0, 0, None, "digest", "not the file that was adopted: its first or last bytes differ")
        if self._full:
            self._payload(files, path, [(t, s) for t, s in held if s.digests and s.span.stop <= size], pool)

    def _header(self, path: str, slabs: list[Slab]) -> None:
        """Check that the header and the manifest describe the same byte ranges."""
        entries = {(e.offset, e.nbytes) for e in read_header(self._checkpoint.root / path).entries if e.nbytes}
        if entries != {(slab.span.offset, slab.span.nbytes) for slab in slabs if slab.span.nbytes}:
            self._add(path, 0, 0, None, "structure", "the header and the manifest disagree")

    def _payload(
        self, files: AnyFiles, path: str, held: list[tuple[TensorState, Slab]], pool: ThreadPoolExecutor
    ) -> None:
        def compare(index: int, first: int, edges: Sequence[int], found: list[str]) -> None:
            tensor, slab = held[index]
            expected = slab.digests[first : first + len(found)]
            if tuple(found) == expected:
                return
            for (low, high), one, other in zip(itertools.pairwise(edges), found, expected, strict=True):
                if one != other:
                    with self._lock:
                        self._add(path, low, high, tensor, "digest", "digest mismatch")

        scan(files, path, [slab for _, slab in held], pool, self._jobs, compare, self._advance)

    def _add(self, path: str, low: int, high: int, tensor: TensorState | None, kind: str, message: str) -> None:
        name, state = tensor.key if tensor is not None else ("", "")
        self._findings.append(FileFault(path, low, high, name, state, kind, message))
