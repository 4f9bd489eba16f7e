"""Training text that needs no download: the source of Python's standard library, or the user's files, as bytes.

    files ── scan (path, size, mtime) ──▶ key ──▶ <cache>/corpus-<key>.bin ── mmap ──▶ tokens uint8 [bytes]
                                                     if absent: concatenate into a temporary file, then rename it

Each byte is a token; the runtime does the shuffling and batching. Recovery waits for a restarted rank, so loading costs
only one scan and one mmap. The default text depends on the Python version: on several hosts, pass --data or install the
same Python on all of them.

Invariants: the tokens depend only on the files, not on the cache. A cache file is either complete or absent. The
training and validation splits share no byte, and are the same on every rank.
"""

import glob
import hashlib
import os
import shutil
import sys
import sysconfig
import tempfile
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, Final, Literal, NoReturn

import torch
from torch import Tensor
from torch.utils.data import Dataset

DEFAULT_BYTES_MAX: Final = 8 << 20
"""The amount of the standard library to use: enough that a short run never repeats it."""
VALIDATION_EVERY: Final = 20
"""One in this many windows is held out for validation."""
_SKIPPED_FOLDERS: Final = frozenset({"site-packages", "dist-packages", "test", "tests", "idle_test", "__pycache__"})


@dataclass(frozen=True, slots=True, order=True)
class SourceFile:
    """One file of the corpus at the time of the scan."""

    path: str
    size: int
    mtime_ns: int


class TextDataset(Dataset[tuple[Tensor, Tensor]]):
    """Windows of `context` tokens and their successors: item i is (x int64 [context], y int64 [context]).

    The text is cut into non-overlapping windows of context + 1 bytes. One in VALIDATION_EVERY is held out, chosen by a
    permutation that depends only on the seed and the number of windows. Exits with code 2 if the text is too short for
    both splits.
    """

    def __init__(self, tokens: Tensor, context: int, split: Literal["train", "validation"], seed: int = 0) -> None:
        if tokens.dtype != torch.uint8 or tokens.dim() != 1:
            raise ValueError(f"tokens must be a uint8 vector, got {tokens.dtype} {list(tokens.shape)}")
        if context < 1:
            raise ValueError(f"context must be at least 1, got {context}")
        windows = tokens.numel() // (context + 1)
        if windows < 2:
            _refuse(f"{tokens.numel()} bytes are {windows} windows of {context + 1}; at least 2 are needed")
        held_out = max(1, windows // VALIDATION_EVERY)
        # Use a separate generator, so that the split does not depend on the script's other random numbers.
        order = torch.randperm(windows, generator=torch.Generator().manual_seed(seed))
        chosen = order[:held_out] if split == "validation" else order[held_out:]
        self.tokens = tokens
        self.context = context
        self.windows = chosen.sort().values
        """Index of each item's window, in the order of the text."""

    def __len__(self) -> int:
        return self.windows.numel()

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        if not 0 <= index < len(self):
            raise IndexError(f"item {index} of {len(self)}")
        start = int(self.windows[index]) * (self.context + 1)
        window = self.tokens[start : start + self.context + 1].long()
        return window[:-1], window[1:]


def load_tokens(data: str | None = None, cache: Path | None = None) -> Tensor:
    """Load the text as uint8 [bytes], memory-mapped where possible. The result must not be written to.

    Prints an error and exits with code 2 if there is no text.

    Args:
        data: A file or a glob pattern (** matches subfolders), or None for the source of the standard library. A single
            file is mapped in place, so it must not be truncated during the run.
        cache: The folder for the concatenated text.
    """
    files = scan_pattern(data) if data is not None else scan_library(Path(sysconfig.get_paths()["stdlib"]))
    limit = sum(file.size for file in files)
    if data is None:
        limit = min(limit, DEFAULT_BYTES_MAX)
    if limit == 0:
        _refuse(f"no text: {len(files)} files match {data or 'the standard library'!r}, all of them empty")
    try:
        if len(files) == 1:
            return _mapped(Path(files[0].path), limit)
        return _cached(files, limit, cache if cache is not None else default_cache())
    except (OSError, ValueError) as error:
        _refuse(f"cannot read the text: {error}")


def default_cache() -> Path:
    """${XDG_CACHE_HOME:-~/.cache}/holdfast"""
    base = os.environ.get("XDG_CACHE_HOME", "")
    return (Path(base) if base else Path("~/.cache").expanduser()) / "holdfast"


def scan_pattern(pattern: str) -> list[SourceFile]:
    """The matching files, sorted by name. An existing path is used literally, even if it looks like a pattern."""
    names = [pattern] if os.path.exists(pattern) else glob.glob(pattern, recursive=True)
    found = [_seen(name, os.stat(name)) for name in names if os.path.isfile(name)]
    if not found:
        _refuse(f"no text: {pattern!r} is neither a file nor a pattern that matches one (such as 'books/**/*.txt')")
    return sorted(found)


def scan_library(root: Path) -> list[SourceFile]:
    """The Python files under `root`, sorted by name, without tests and installed packages.

    Unreadable entries are skipped, because the user may not be able to fix the library's folder.
    """
    found: list[SourceFile] = []
    folders = [str(root)]
    while folders:
        try:
            with os.scandir(folders.pop()) as entries:
                for entry in entries:
                    if entry.is_dir(follow_symlinks=False):
                        if entry.name not in _SKIPPED_FOLDERS:
                            folders.append(entry.path)
                    elif entry.name.endswith(".py") and entry.is_file():
                        found.append(_seen(entry.path, entry.stat()))
        except OSError as error:
            print(f"text: skipped: {error}", file=sys.stderr)
    if not found:
        _refuse(f"no text: no Python source under {root}; pass --data FILE_OR_GLOB")
    return sorted(found)


def _seen(path: str, status: os.stat_result) -> SourceFile:
    return SourceFile(os.path.abspath(path), status.st_size, status.st_mtime_ns)


def _cached(files: Sequence[SourceFile], limit: int, cache: Path) -> Tensor:
    """The concatenated files, through the cache. They are read into memory if the cache is full or not writable."""
    listing = "\n".join(f"{file.path}\0{file.size}\0{file.mtime_ns}" for file in files)
    key = hashlib.sha256(f"{limit}\n{listing}".encode(errors="surrogateescape")).hexdigest()[:24]
    path = cache / f"corpus-{key}.bin"
    try:
        return _mapped(path, limit)
    except OSError, ValueError:
        pass  # The file is absent, or was truncated by a machine crash, so write it again.
    try:
        cache.mkdir(parents=True, exist_ok=True)
        handle, temporary = tempfile.mkstemp(dir=cache, prefix=f"{path.name}.")
    except OSError:
        return _read(files, limit)
    try:
        with os.fdopen(handle, "wb") as target:
            written = _concatenate(files, limit, target)
        if written != limit:
            return _read(files, limit)  # A file changed since the scan, so the key no longer matches the content.
        # The rename is the commit point. Ranks that race here write the same bytes, so any winner will do.
        os.replace(temporary, path)
        return _mapped(path, limit)
    except OSError:
        return _read(files, limit)
    finally:
        Path(temporary).unlink(missing_ok=True)


def _concatenate(files: Iterable[SourceFile], limit: int, target: BinaryIO) -> int:
    """Write the first `limit` bytes of the files' concatenation; returns how many there were."""
    written = 0
    for file in files:
        with open(file.path, "rb") as source:
            if file.size <= limit - written:
                shutil.copyfileobj(source, target)
            else:
                target.write(source.read(limit - written))
        written = target.tell()
        if written >= limit:
            break
    return written


def _read(files: Iterable[SourceFile], limit: int) -> Tensor:
    chunks = []
    for file in files:
        if limit <= 0:
            break
        chunk = Path(file.path).read_bytes()[:limit]
        chunks.append(chunk)
        limit -= len(chunk)
    return torch.frombuffer(bytearray(b"".join(chunks)), dtype=torch.uint8)


def _mapped(path: Path, size: int) -> Tensor:
    """Map `size` bytes read-only (private copy on write). Raises ValueError if the file has another size."""
    actual = path.stat().st_size
    if actual != size:
        raise ValueError(f"{path} has {actual} bytes, not {size}")
    return torch.from_file(str(path), shared=False, size=size, dtype=torch.uint8)


def _refuse(reason: str) -> NoReturn:
    print(f"text: {reason}", file=sys.stderr, flush=True)
    raise SystemExit(2)
