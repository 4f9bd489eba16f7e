"""Creates a small file on a shared file system only if no other host has, with or without hard links.

link(2) fails if the name exists, even on NFS and on file systems without locks, and the file appears with its content.
Without hard links, the file is created exclusively and is empty for a moment, so its readers call await_content().
"""

import contextlib
import os
import secrets
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Final

FILL_S: Final = 2.0
_POLL_S: Final = 0.02


def create_from(aside: Path, path: Path) -> bool:
    """Give `path` the content of the private file `aside`. Returns False if `path` exists. Raises OSError."""
    try:
        os.link(aside, path)
    except FileExistsError:
        return aside.stat().st_nlink > 1  # NFS also raises this if the reply to a successful link was lost
    except OSError:
        content = aside.read_bytes()
        try:
            fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        except FileExistsError:
            return False
        with open(fd, "wb") as file:
            file.write(content)
    return True


def await_content(path: Path) -> None:
    """Wait briefly while `path` is an empty file."""
    deadline_s = time.monotonic() + FILL_S
    with contextlib.suppress(OSError):  # the caller's read reports it
        while not path.stat().st_size and time.monotonic() < deadline_s:
            time.sleep(_POLL_S)


def create_secret(path: Path) -> None:
    """Make sure that `path` exists. A new file is private, and has 64 random hexadecimal digits. Raises OSError."""
    if not path.exists():
        with tempfile.NamedTemporaryFile("w", prefix=f"{path.name}.", dir=path.parent) as aside:  # mode 0600
            print(secrets.token_hex(32), file=aside, flush=True)
            os.fsync(aside.fileno())
            create_from(Path(aside.name), path)  # another host may be first
    await_content(path)


def state_folder(environment: Mapping[str, str]) -> Path:
    """Where the user's secrets are. Raises RuntimeError if the user has no home."""
    state = environment.get("XDG_STATE_HOME") or Path(environment.get("HOME") or Path.home()) / ".local/state"
    return Path(state) / "holdfast"
