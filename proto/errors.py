"""Holdfast's exceptions, with the component that handles each and whether the failed operation had an effect.

    HoldfastError                 prints its fields: message [generation=7 rank=3]
    ├─ ConfigError                operator: nothing has started                     effect none      exit 2
    │  └─ TransientError          scheduler: the cause may pass, so start again     effect none      exit 75
    ├─ PeerLost                   rank: abort communication, join a new generation  effect unknown
    ├─ DeviceFault                agent: check the device, and move the rank        effect unknown
    ├─ SnapshotError
    │  ├─ SnapshotIncomplete      ckpt: lists the missing pieces                    effect none
    │  └─ SnapshotCorrupt         ckpt: checksum mismatch, treated as missing       effect none
    ├─ ProtocolViolation          a peer broke the protocol: end that session       effect unknown
    ├─ TryAgain                   scheduler: start this host again                  effect none      exit 75
    └─ JobFailed                  operator: the job has ended                       effect unknown   exit 1
    Fenced(BaseException)         not an error: this rank must leave the step and join `generation`

`Fenced` derives from BaseException so that a user's `except Exception` around a layer cannot swallow it.
"""

import errno
import re
from typing import ClassVar, Final, Literal

from . import exit_codes as exits

Effect = Literal["none", "unknown"]
"""Whether the operation that failed may have changed anything."""


class HoldfastError(Exception):
    """Base class of all Holdfast errors.

    Args:
        message: What failed, why, and what to do.
        **fields: Context, printed after the message in the order given, as in `[generation=7 rank=3]`.
    """

    effect: ClassVar[Effect] = "unknown"
    handled_by: ClassVar[str] = "operator"
    exit_code: ClassVar[int] = exits.FAILED

    def __init__(self, message: str, **fields: object) -> None:
        super().__init__(message)
        self.message = message
        self.fields = fields

    def __str__(self) -> str:
        if not self.fields:
            return self.message
        listed = " ".join(f"{key}={value}" for key, value in self.fields.items())
        return f"{self.message} [{listed}]"


class ConfigError(HoldfastError):
    """An argument, option or input is invalid or unsupported. Nothing has started. Commands exit with code 2."""

    effect: ClassVar[Effect] = "none"
    exit_code: ClassVar[int] = exits.USAGE


class TransientError(ConfigError):
    """The job cannot start now, but the same command may work later, as after an outage. Commands exit with code 75."""

    exit_code: ClassVar[int] = exits.AGAIN


class PeerLost(HoldfastError):
    """Communication with a peer has failed. This does not show which side failed; the agent determines that."""

    handled_by: ClassVar[str] = "rank"


class DeviceFault(HoldfastError):
    """A rank has evidence that its device is at fault, such as wrong results, although it might pass a probe.

    Left uncaught, it makes the agent try the rank on another device (docs/guides/bad-steps.md).
    """

    handled_by: ClassVar[str] = "agent"


_DEVICE_MESSAGE: Final = re.compile(
    r"\b(CUDA|HIP)( driver)? error\b|\b(CUBLAS|CUDNN|HIPBLAS)_STATUS_(EXECUTION_FAILED|INTERNAL_ERROR|MAPPING_ERROR)"
    r"|uncorrectable (ECC|NVLink) error|unhandled cuda error|Triton Error \[CUDA\]"
)


def with_causes(error: BaseException | None) -> list[BaseException]:
    """An exception and those that led to it. Scripts and libraries wrap errors in their own."""
    chain: list[BaseException] = []
    while error is not None and not any(error is one for one in chain):
        chain.append(error)
        error = error.__cause__ or error.__context__
    return chain


_TRANSIENT: Final = frozenset(
    {errno.EIO, errno.ENOSPC, errno.EDQUOT, errno.ESTALE, errno.ETIMEDOUT, errno.ENOTCONN, errno.EHOSTDOWN}
    | {errno.EHOSTUNREACH, errno.ENETDOWN, errno.ENETUNREACH, errno.ECONNREFUSED, errno.ECONNRESET, errno.ESHUTDOWN}
)


def is_transient(error: BaseException) -> bool:
    """Whether storage that is full or unreachable has caused `error`. An object store's outage has the code EIO."""
    return any(isinstance(cause, OSError) and cause.errno in _TRANSIENT for cause in with_causes(error))


def refusal_for(cause: BaseException, message: str) -> ConfigError:
    """The error with which a start ends because of its storage: a TransientError if `cause` may pass."""
    return TransientError(message) if is_transient(cause) else ConfigError(message)


def is_device_error(error: BaseException) -> bool:
    """Whether the device may have caused `error`: DeviceFault, torch.AcceleratorError or its RuntimeError forms."""
    if isinstance(error, DeviceFault) or any(kind.__name__ == "AcceleratorError" for kind in type(error).__mro__):
        return True
    return isinstance(error, RuntimeError) and _DEVICE_MESSAGE.search(str(error)) is not None


class SnapshotError(HoldfastError):
    """A snapshot cannot be made or read."""

    effect: ClassVar[Effect] = "none"
    handled_by: ClassVar[str] = "ckpt"


class SnapshotIncomplete(SnapshotError):
    """Pieces of a snapshot are missing. The message lists them."""


class SnapshotCorrupt(SnapshotError):
    """A piece does not match the checksum that it was sealed with, and counts as missing."""


class ProtocolViolation(HoldfastError):
    """A peer sent a message that the protocol does not allow."""


class TryAgain(HoldfastError):
    """This host cannot take part now, but has lost nothing. Commands exit with code 75."""

    effect: ClassVar[Effect] = "none"
    exit_code: ClassVar[int] = exits.AGAIN


class JobFailed(HoldfastError):
    """The job cannot continue. The message gives the reason."""


class Fenced(BaseException):
    """This rank's generation has ended, so it must leave the step at once and join the next one.

    Args:
        generation: The generation to join.
        reason: Why the previous generation ended.
    """

    def __init__(self, generation: int, reason: str) -> None:
        super().__init__(f"fenced by generation {generation}: {reason}")
        self.generation = generation
        self.reason = reason

    def again(self) -> Fenced:
        """Return a copy to raise. A shared instance would keep the frames and tensors of its traceback alive."""
        return Fenced(self.generation, self.reason)
