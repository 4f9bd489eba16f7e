"""Add the likely cause, such as a Git LFS pointer, to an error about an unreadable checkpoint.

Readers only detect that bytes are wrong. Files are examined here after a failure, so a successful read costs nothing.
"""

from __future__ import annotations

import codecs
import contextlib
import io
import os
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Final

from holdfast.proto.inputs.causes import cause_of

from ..remote.location import Place
from .errors import (
    CheckpointError,
    CorruptError,
    IncompleteError,
    ObjectStoreError,
    StorageError,
    UnsafeError,
    UnsupportedError,
    UsageError,
)
from .manifest import COMMIT, MANIFEST

_PAYLOAD: Final = (".safetensors", ".bin", ".pt", ".pth", ".ckpt", ".distcp", ".metadata", ".index.json")
_UNRECOGNISED: Final = ("not a checkpoint", "no such file")
"""Prefixes of the usage errors that concern a file instead of the request."""
_FILES_MAX: Final = 2000
_OTHER_FORMAT: Final = ("; unpack it first", ", which Holdfast does not read;")
"""Parts of the causes that describe an archive or another kind of model, which may well be intact."""


@contextlib.contextmanager
def naming_causes(paths: Sequence[Place]) -> Iterator[None]:
    """Rewrite an error from the block if a file at or below `paths` explains it.

    The error keeps its class, unless one of `paths` is itself a file in another format, which is not corrupt.
    """
    try:
        yield
    except ObjectStoreError:
        raise
    except (CorruptError, IncompleteError, StorageError, UnsafeError, UsageError) as error:
        for file in () if "symptom" in error.fields else _suspects(error, [p for p in paths if isinstance(p, Path)]):
            if cause := ordinary_cause(file):
                what, _, advice = cause.partition("; ")
                if isinstance(error, CorruptError) and file in paths and any(part in cause for part in _OTHER_FORMAT):
                    raise UnsupportedError(f"{file} is {what}", next=advice) from error
                error.message, error.fields = f"{file} is {what}", {**error.fields, "symptom": error.message}
                error.fields["next"] = advice or "pass another file"
                error.args = (error.message,)
                break
        raise


def ordinary_cause(file: Path) -> str | None:
    """Like `cause_of`, but also recognises checkpoint metadata whose encoding or line endings were changed."""
    return cause_of(file) or _resaved(file)


def _resaved(file: Path) -> str | None:
    """Holdfast's own text files are checked by digest, so a conversion of their line ending makes them look damaged."""
    if file.name in (COMMIT, MANIFEST) or file.parent.name == "state":
        with contextlib.suppress(OSError), file.open("rb") if file.is_file() else io.BytesIO() as stream:
            head = stream.read(3)
            stream.seek(-2, os.SEEK_END)
            if head == codecs.BOM_UTF8 or (head.startswith(b"{") and stream.read() == b"\r\n"):
                return "changed by an editor or by Git's line ending conversion; copy the checkpoint again unchanged"
    return None


def _suspects(error: CheckpointError, paths: Sequence[Path]) -> Iterator[Path]:
    """Yield the file that the error names or, if it names an unrecognised folder, the payload files in it."""
    named = str(error.fields.get("file") or error.fields.get("path") or "")
    if not named or (isinstance(error, UsageError) and not error.message.startswith(_UNRECOGNISED)):
        return
    for path in paths:
        if named == str(path) and os.path.isdir(path):
            yield from (file for file in _files(path) if file.name.endswith(_PAYLOAD))
        elif Path(named).absolute().is_relative_to(path.absolute()) and os.path.lexists(named):
            yield Path(named)
        elif not os.path.isabs(named):
            # The name is relative to the checkpoint, which may be a subfolder that a `latest` file points to.
            found = [file for file in _files(path) if file.parts[-len(Path(named).parts) :] == Path(named).parts]
            yield from [path / named] if os.path.lexists(path / named) else found if len(found) == 1 else []


def _files(path: Path) -> Iterator[Path]:
    if not os.path.isdir(path):
        return iter([path])
    below = (Path(folder, name) for folder, _, names in os.walk(path) for name in sorted(names) if name[:2] != "._")
    return islice(below, _FILES_MAX)
