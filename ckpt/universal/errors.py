"""Checkpoint errors, classified by what the user has to do about them.

    CheckpointError              exit
    ├─ UsageError                2    the request is invalid; nothing was started
    │  └─ UnsupportedError       2    the file is of another kind, or exceeds a limit; it need not be damaged
    ├─ CorruptError              1    the data is damaged
    ├─ IncompleteError           3    something is missing or was never committed
    ├─ MappingError              4    names or shapes do not match the mapping
    ├─ UnsafeError               5    reading the file would execute code
    ├─ StorageError              6    the file system failed: no space, no permission, no such file
    │  └─ ObjectStoreError       6    an object store is unreachable or denied a request
    └─ LossyError                7    state would be lost without the user's consent

Scripts rely on these exit codes. An error's fields identify the tensor, state, file and byte range.
"""

from typing import ClassVar, Final

from holdfast.proto import exit_codes as exits
from holdfast.proto.errors import Effect, HoldfastError

CUT_SHORT: Final = "the file looks like an incomplete download or copy: fetch it again, or `holdfast ckpt repair` it"
"""Advice for a file that begins correctly and ends too early."""


class CheckpointError(HoldfastError):
    """Base class of all errors about a checkpoint on disk."""

    effect: ClassVar[Effect] = "none"


class UsageError(CheckpointError):
    """The request cannot be carried out. Nothing was started."""

    exit_code: ClassVar[int] = exits.USAGE


class UnsupportedError(UsageError):
    """The file is of a kind that Holdfast does not read, or exceeds one of its limits. It may well be intact."""


class CorruptError(CheckpointError):
    """The checkpoint contains bytes or a structure that no correct writer produces."""

    exit_code: ClassVar[int] = exits.FAILED


class IncompleteError(CheckpointError):
    """A part of the checkpoint is missing."""

    exit_code: ClassVar[int] = 3


class MappingError(CheckpointError):
    """Names, shapes or layouts do not match."""

    exit_code: ClassVar[int] = 4


class UnsafeError(CheckpointError):
    """Reading the file would execute code from it. The error names the offending global."""

    exit_code: ClassVar[int] = 5


class StorageError(CheckpointError):
    """A file system operation failed."""

    exit_code: ClassVar[int] = 6


class ObjectStoreError(StorageError):
    """A request to an object store failed. This says nothing about the checkpoint, which may well be intact."""


class LossyError(CheckpointError):
    """An operation would lose state, and the caller did not allow that."""

    exit_code: ClassVar[int] = 7


class _IgnoringFaults:
    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> bool:
        return isinstance(error, CheckpointError) and not isinstance(error, ObjectStoreError)


ignoring_faults: Final = _IgnoringFaults
"""Like `contextlib.suppress(CheckpointError)`, but a failed request to an object store is still raised."""
