"""Ordinary reasons why a file is not what its name says, so that an error can name them in place of "corrupt"."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

HEAD_BYTES: Final = 1024

_UNPACK: Final = "unpack it first"
_DOWNLOAD: Final = "download it again from the direct link, with access to it"
_SIGNS: Final = tuple(
    (re.compile(pattern, re.DOTALL), cause)
    for pattern, cause in (
        (
            rb"version https://(git-lfs|hawser)\.github\.com/spec/",
            "a Git LFS pointer, not the file itself; run `git lfs pull` in its repository",
        ),
        (rb"/annex/objects/", "a git-annex pointer, not the file itself; run `git annex get` in its repository"),
        (rb"# xet version", "a Xet pointer, not the file itself; download the file"),
        (rb"outs:\s+- (md5|hash):", "a DVC pointer, not the file itself; run `dvc pull` in its repository"),
        (
            rb"(\.\./)+(blobs/[0-9a-f]{40,64}|\.git/annex/objects/\S+)\s*\Z",
            "a symbolic link that was copied as text; copy the folder again with `cp -rL`",
        ),
        (rb"(?i)\s*<(!doctype html|html|head)[\s>]", f"a web page, probably from a failed download; {_DOWNLOAD}"),
        (rb"\s*(<\?xml[^>]*>\s*)?<Error>", f"a server's error message from a failed download; {_DOWNLOAD}"),
        (
            rb"(Entry not found|Repository not found|Invalid (username|credentials)|Access to model \S+ is restricted"
            rb'|40[134]:? [A-Z]|Not Found\s*\Z|(Found|Temporary Redirect)\. Redirecting to|\{"error": ?"[^{]*\}\s*\Z)',
            f"a server's error message from a failed download; {_DOWNLOAD}",
        ),
        (rb"\x00\x05\x16\x07\x00\x02\x00\x00", "macOS metadata (AppleDouble); use the file without the leading '._'"),
        (rb"\x1f\x8b\x08[\x00-\x1f]", f"compressed with gzip; {_UNPACK}"),
        (rb"\x28\xb5\x2f\xfd", f"compressed with zstd; {_UNPACK}"),
        (rb"\xfd7zXZ\x00", f"compressed with xz; {_UNPACK}"),
        (rb"BZh[1-9]1AY&SY", f"compressed with bzip2; {_UNPACK}"),
        (rb"7z\xbc\xaf\x27\x1c|Rar!\x1a\x07", f"a 7z or RAR archive; {_UNPACK}"),
        (rb".{257}ustar[\x00 ]", f"a tar archive; {_UNPACK}"),
        (
            rb"PK\x03\x04.{26}(\[Content_Types\]|_rels/|docProps/|xl/|mimetype)|\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1",
            "a spreadsheet or word processor document; save it as CSV or plain text",
        ),
        (rb"\{\\rtf1", "a rich text (RTF) document; save it as plain text"),
        (rb"%PDF-", "a PDF document"),
        (rb"GGUF[\x01-\x09]\x00\x00\x00", "a GGUF model, which Holdfast does not read; use the original checkpoint"),
        (rb"\x89HDF\r\n", "an HDF5 (Keras) file, which Holdfast does not read; use a PyTorch checkpoint"),
    )
)


def cause_in(head: bytes) -> str | None:
    """Name what a file is if its first bytes show a known mistake, as in "a Git LFS pointer, ...; run ..."."""
    head = head[:HEAD_BYTES].removeprefix(b"\xef\xbb\xbf")
    return next((cause for sign, cause in _SIGNS if sign.match(head)), None)


def cause_of(path: Path) -> str | None:
    """Name the ordinary reason why the file at `path` cannot be read as expected, or return None. Never raises.

    Call it after a reader has failed. The result completes the sentence "The file is ...".
    """
    try:
        if path.is_symlink() and not path.exists():
            return f"a symbolic link to {path.readlink()}, which is missing; fetch it, or copy folders with `cp -rL`"
        if not path.is_file():
            return None
        with path.open("rb") as file:
            head = file.read(HEAD_BYTES)
    except (OSError, ValueError):
        return None
    if not head:
        return "empty, as after an interrupted copy or a full disk; copy it again"
    if len(head) == HEAD_BYTES and not any(head):
        return "filled with zeros at its start, as after an unfinished download or a crash; copy it again"
    return cause_in(head)
