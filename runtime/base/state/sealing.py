"""Encrypts the text in state that the script has not declared, because it may be a password or a token.

    sealed = MARK, the content key under each of this user's keys, the data under the content key

    key                                      opens the text after
    the job's token                          a recovery on any host, and a launch with the same given secret
    KEY_FILE in the checkpoint folder        a launch on any host that has the folder
    a private file in the home folder        a launch from a bucket, or from a copy of a checkpoint

Invariants: nothing is sealed in a job with neither an agent nor a checkpoint folder, whose state reaches no file.
The files are created only when there is text. Equal data is sealed alike (AES-SIV), so states can still be compared.
"""

import base64
import contextlib
import hmac
import json
import os
import stat
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from holdfast.ckpt.memory import metadata
from holdfast.proto.errors import HoldfastError
from holdfast.proto.exclusive import create_secret, state_folder

from ..repeat import launch

MARK: Final = b"sealed:"
KEY_FILE: Final = ".holdfast-text-key"
_SECRET_BYTES: Final = 64
_WRAPPED_BYTES: Final = 48
_TAG: Final = "sealed"


class CannotUnseal(Exception):
    """This process has none of the keys."""


def _encrypted(key: bytes, data: bytes) -> bytes:
    from cryptography.hazmat.primitives.ciphers.aead import AESSIV  # Most jobs have no such text.

    return AESSIV(key).encrypt(data, None)


def _decrypted(key: bytes, data: bytes) -> bytes | None:
    from cryptography.exceptions import InvalidTag
    from cryptography.hazmat.primitives.ciphers.aead import AESSIV

    try:
        return AESSIV(key).decrypt(data, None)
    except InvalidTag:
        return None


def _derived(secret: bytes, purpose: bytes = b"wrapping") -> bytes:
    return hmac.digest(secret, b"holdfast text " + purpose, "sha256")


def _key_in(path: Path, *, to_seal: bool) -> bytes | None:
    """A file that is not a secret of Holdfast's is no key, and neither seals one that every user can read."""
    with contextlib.suppress(OSError, ValueError):
        if to_seal:
            create_secret(path)
        status = path.stat()
        is_exposed = to_seal and status.st_mode & stat.S_IRWXO
        if stat.S_ISREG(status.st_mode) and status.st_size == _SECRET_BYTES + 1 and not is_exposed:
            return _derived(bytes.fromhex(path.read_text()))
    return None


@dataclass(slots=True)
class _Keys:
    token: str = ""
    folder: str = ""
    resumed: str = ""
    own: tuple[bytes, bytes] | None = None
    """The header and the content key with which this process seals."""
    known: dict[bytes, bytes | None] = field(default_factory=dict)
    """The content key of each header that was read."""

    def wrapping(self, *, to_seal: bool) -> Iterator[bytes]:
        """The token comes first, so a recovery reads no storage."""
        if self.token:
            yield _derived(self.token.encode())
        source = os.path.dirname(self.resumed)
        folders = [self.folder] if to_seal else [self.folder, source, os.path.dirname(source)]
        paths = [Path(folder, KEY_FILE) for folder in folders if folder and "://" not in folder]
        with contextlib.suppress(OSError, RuntimeError):  # The user has no usable home.
            paths.append((home := state_folder(os.environ)) / "text-key")
            if to_seal:
                home.mkdir(mode=0o700, parents=True, exist_ok=True)
        yield from filter(None, (_key_in(path, to_seal=to_seal) for path in paths))

    def for_sealing(self) -> tuple[bytes, bytes]:
        if self.own is None:
            keys = list(self.wrapping(to_seal=True))
            content = _derived(keys[-1], b"content " + os.fsencode(self.folder)) if keys else os.urandom(32)
            self.own = base64.b64encode(b"".join(_encrypted(key, content) for key in keys)), content
        return self.own

    def for_header(self, header: bytes) -> bytes | None:
        if header not in self.known:
            data = base64.b64decode(header)
            wrapped = [data[start : start + _WRAPPED_BYTES] for start in range(0, len(data), _WRAPPED_BYTES)]
            tries = (_decrypted(key, part) for key in self.wrapping(to_seal=False) for part in wrapped)
            self.known[header] = next(filter(None, tries), None)
        content = self.known[header]
        if content is not None and self.own is None and launch.has_record() and not launch.is_new():
            self.own = header, content
        return content


_keys = _Keys()


def use_keys(*, token: str, folder: str, resumed: str) -> None:
    """Seal from now on, if there is a `token` or a `folder`. `resumed` is the checkpoint that the launch began with."""
    _keys.token = token
    _keys.folder = folder
    _keys.resumed = resumed
    _keys.own = None
    _keys.known = {}


def is_sealing() -> bool:
    """Whether this job may write a checkpoint. Without a folder, an agent writes one when the job stops or fails."""
    return bool(_keys.folder or _keys.token)


def unsealed(data: bytes) -> bytes:
    """Return data that is not sealed as it is. Raises CannotUnseal."""
    if not data.startswith(MARK):
        return data
    header, _, rest = data.removeprefix(MARK).partition(b":")
    with contextlib.suppress(ValueError):
        if (key := _keys.for_header(header)) and (plain := _decrypted(key, base64.b64decode(rest))):
            return plain
    raise CannotUnseal


class Sealer:
    """Seals the parts of one state, and remembers them from one snapshot to the next."""

    def __init__(self) -> None:
        self._earlier: dict[bytes, bytes] = {}
        self._current: dict[bytes, bytes] = {}

    def sweep(self) -> None:
        """Forget what has not been sealed since the last call."""
        self._earlier = self._current
        self._current = {}

    def sealed(self, data: bytes, has_text: Callable[[bytes], bool] = bool) -> bytes:
        """Return ASCII, or `data` itself unless it `has_text`."""
        result = self._current.get(data) or self._earlier.get(data)
        if result is None and has_text(data):
            header, key = _keys.for_sealing()
            result = b"%s%s:%s" % (MARK, header, base64.b64encode(_encrypted(key, data)))
        self._current[data] = result or data
        return result or data

    def sealed_value(self, value: Any) -> Any:
        """Seal a value without tensors. The chunks of its histories are sealed one by one, and therefore only once."""
        if not is_sealing():
            return value
        chunks: list[bytes] = []

        def numbered(chunk: bytes) -> dict[str, int]:
            chunks.append(chunk)
            return {"chunk": len(chunks) - 1}

        text = json.dumps(metadata.encode(value)[0], default=numbered)
        return _TAG, [self.sealed(piece).decode() for piece in (text.encode(), *chunks)]


def unsealed_value(value: Any) -> Any:
    """The inverse of sealed_value(). Any other value is returned as it is. Raises CannotUnseal."""
    if type(value) is not tuple or value[0] != _TAG:
        return value
    try:
        text, *chunks = (unsealed(piece.encode()) for piece in value[1])
        return metadata.decode(json.loads(text, object_hook=lambda found: chunks[found["chunk"]]), expand=False)
    except (ValueError, LookupError, HoldfastError) as error:
        raise CannotUnseal from error
