"""Reads what a script was started with: its arguments, the files that it names, and the loops that it is in."""

import contextlib
import dis
import functools
import itertools
import os
import stat
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, Final

from holdfast.proto.redaction import without_passwords

from ...base.compat.own_code import is_own
from ...base.repeat import code
from ...base.state.inspection import all_items, script_frames
from ..variables.liveness import leads_to
from .fingerprint import digest, parsed

_CONFIG_BYTES: Final = 32 << 10
_CONFIG_FORMATS: Final = (".json", ".toml", ".yaml", ".yml")


def arguments() -> list[str]:
    """The script's command line, without its name."""
    return [word for _, word in all_items(sys.argv) if type(word) is str][1:]


def configuration_digests() -> dict[str, str]:
    """The digest of the files that each option names, unless this process has written them."""
    found = {}
    for option, values in parsed(arguments()).items():
        with contextlib.suppress(OSError):
            if paths := list(filter(_is_configuration, values)):
                text = b"".join(Path(path).read_bytes() for path in paths).decode("latin-1")
                found[option] = digest(without_passwords(text).encode("latin-1"))
    return found


def _is_configuration(path: str) -> bool:
    if path.endswith(_CONFIG_FORMATS):
        with contextlib.suppress(OSError, ValueError):
            status = os.stat(path)
            is_small = stat.S_ISREG(status.st_mode) and status.st_size <= _CONFIG_BYTES
            return is_small and not code.is_after_start(path, status.st_mtime)
    return False


def loop_variables() -> dict[str, Any]:
    """The first variable of each `for` loop that the script is in, such as a fold's number."""
    found: dict[str, Any] = {}
    for frame in _own_frames():
        found |= {name: frame.f_locals.get(name) for name, body in _loops(frame.f_code) if frame.f_lasti in body}
    return found


def calls() -> list[str]:
    """The function and the line of each of the script's frames, outermost first."""
    return [f"{frame.f_code.co_qualname}:{frame.f_lineno}" for frame in reversed(list(_own_frames()))]


def has_passed(earlier: Sequence[str]) -> bool:
    """Whether the script is at a call that can follow the `earlier` calls(). Another branch of an `if` cannot."""
    for frame, call in zip(reversed(list(_own_frames())), earlier, strict=False):
        function, _, line = call.rpartition(":")
        if function != frame.f_code.co_qualname:
            return False
        if int(line) != frame.f_lineno:
            return leads_to(frame.f_code, int(line), frame.f_lineno)
    return False


def loop_targets() -> set[str]:
    """The first variable of each `for` loop that is asking for its next item, as the search for state names it."""
    found = set()
    for frame in script_frames():
        scope = "" if frame.f_code.co_name == "<module>" else f"{frame.f_code.co_name}()"
        found |= {f"{scope}:{name}" for name, body in _loops(frame.f_code) if frame.f_lasti == body.start - 1}
    return found


def compared_variables() -> set[str]:
    """The variables that the script's running code orders with `<` or `>`, as the search for state names them."""
    found = set()
    for frame in _own_frames():
        scope = "" if frame.f_code.co_name == "<module>" else f"{frame.f_code.co_name}()"
        for operand, test in itertools.pairwise(dis.get_instructions(frame.f_code)):
            if test.opname == "COMPARE_OP" and test.argval not in ("==", "!=") and operand.opname != "LOAD_CONST":
                names = operand.argval if type(operand.argval) is tuple else (operand.argval,)
                found |= {f"{owner}:{name}" for name in names for owner in (scope, "")}
    return found


def running_code() -> list[CodeType]:
    """The code of the script's frames."""
    return [frame.f_code for frame in _own_frames()]


def _own_frames() -> Iterator[FrameType]:
    return (frame for frame in script_frames() if is_own(frame.f_globals.get("__name__")))


@functools.lru_cache(16)
def _loops(compiled: CodeType) -> list[tuple[str, range]]:
    """The first variable and the offsets of each loop. The source may have been edited since it was compiled."""
    found = []
    body = None
    for instruction in dis.get_instructions(compiled):
        if instruction.opname == "FOR_ITER":
            body = range(instruction.offset + 1, instruction.argval)
        elif body is not None and instruction.opname.startswith("STORE_"):
            target = instruction.argval
            found.append((str(target[0] if isinstance(target, tuple) else target), body))
            body = None
    return found
