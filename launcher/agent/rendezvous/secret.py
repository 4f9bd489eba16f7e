"""Finds the secret with which a host proves that it belongs to a job.

    --token-file  >  HOLDFAST_TOKEN  >  HOLDFAST_TOKEN_FILE  >  a file beside --rdzv-file  >  a file in the home folder

Holdfast creates the last two. Hosts that start at the same time all read the same complete secret (proto/exclusive.py).
"""

import codecs
import hashlib
import os
import re
import secrets
import stat
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Literal

from holdfast.proto import env
from holdfast.proto.errors import ConfigError, refusal_for
from holdfast.proto.exclusive import create_secret, state_folder
from holdfast.proto.inputs.values import parse_path

MAX_BYTES: Final = 4096
_RANDOM_KEY: Final = re.compile(rb"[0-9a-f]{32,}")


@dataclass(frozen=True, slots=True)
class Secret:
    """A host's secret.

    Attributes:
        key: The secret in a form that is expensive to guess (`stretch`).
        origin: Whether the user gave it, or Holdfast keeps it beside --rdzv-file or in the home folder.
        source: The variable or file that it came from, for messages.
        exposure: Which other users can read or replace it, or "" if none can.
    """

    key: str = field(repr=False)
    origin: Literal["given", "folder", "home"]
    source: str
    exposure: str = ""


def stretch(secret: bytes) -> str:
    """The key for a secret. At least 128 bits in hexadecimal are a key already, and anything else may be a password.

    The salt is fixed, because a host that uses --join knows nothing about the job before it presents the key.
    """
    if _RANDOM_KEY.fullmatch(secret):
        return secret.decode()
    return hashlib.scrypt(secret, salt=b"holdfast secret", n=2**15, r=8, p=1, maxmem=2**26, dklen=32).hex()


def given_secret(token_file: str, environment: Mapping[str, str]) -> Secret | None:
    """The secret that the user gave, if any. `token_file` is --token-file. Raises ConfigError."""
    if not token_file and environment.get(env.TOKEN):
        if not (secret := os.fsencode(environment[env.TOKEN]).strip()):
            raise ConfigError(f"{env.TOKEN} is blank; set it to a secret, such as from openssl rand -hex 32")
        return Secret(stretch(secret), "given", env.TOKEN)
    option = "--token-file" if token_file else env.TOKEN_FILE
    if not (text := token_file or environment.get(env.TOKEN_FILE)):
        return None
    path = parse_path(text, option)
    try:
        key, info = _read(path)
    except OSError as error:
        raise refusal_for(error, f"{option}: cannot read {path}: {error.strerror}") from None
    return Secret(key, "given", str(path), _exposure(path, info))


def folder_secret(rendezvous: Path) -> Secret:
    """The secret beside a rendezvous file, which is created if it is missing. Raises ConfigError."""
    try:
        rendezvous.parent.mkdir(parents=True, exist_ok=True)
        return _kept(rendezvous.parent / f".{rendezvous.name}.secret", "folder")
    except OSError as error:
        raise refusal_for(error, f"--rdzv-file {rendezvous} cannot be used: {error.strerror or error}") from None


def home_secret(environment: Mapping[str, str]) -> Secret:
    """The user's own secret, which is created if it is missing. Without a usable home it is one that no host shares."""
    try:
        folder = state_folder(environment)
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        return _kept(folder / "secret", "home")
    except (OSError, RuntimeError) as error:  # RuntimeError: the user has no home
        return Secret(secrets.token_hex(32), "home", f"a home folder that cannot be used: {error}")


def _kept(path: Path, origin: Literal["folder", "home"]) -> Secret:
    create_secret(path)
    key, info = _read(path)
    planted = f"{path} belongs to another user" if info.st_uid not in (0, os.geteuid()) else ""
    return Secret(key, origin, str(path), planted or _exposure(path, info))


def _read(path: Path) -> tuple[str, os.stat_result]:
    with path.open("rb") as file:
        content, info = file.read(MAX_BYTES + 1), os.fstat(file.fileno())
    if len(content) > MAX_BYTES:
        raise ConfigError(f"the token file {path} is longer than {MAX_BYTES} bytes; it must hold only the secret")
    secret = content.removeprefix(codecs.BOM_UTF8).strip()
    if not secret:
        raise ConfigError(f"the token file {path} is empty; write a secret to it, such as from openssl rand -hex 32")
    return stretch(secret), info


def _exposure(path: Path, info: os.stat_result) -> str:
    """Describe the access of other users to the file. The file's group is trusted: Kubernetes sets it for a pod."""
    if not info.st_mode & (stat.S_IROTH | stat.S_IWOTH):
        return ""
    if any(not folder.stat().st_mode & stat.S_IXOTH for folder in path.resolve().parents):
        return ""
    if info.st_uid == 0 and os.statvfs(path).f_flag & os.ST_RDONLY:
        return ""  # a secret that is mounted into a container, with mode 0644 by default
    return f"every user can {'change' if info.st_mode & stat.S_IWOTH else 'read'} {path}"
