"""The record of a passed drill, stored with the checkpoints so that a requeued job does not repeat it.

A record that is missing, damaged or outdated only costs another drill.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from holdfast.ckpt.remote.location import Place, locate
from holdfast.ckpt.remote.retry import within
from holdfast.ckpt.saver.step_selection import BRIEF_S
from holdfast.ckpt.universal.own_files import own_place, read_record
from holdfast.proto.errors import HoldfastError
from holdfast.proto.log import terminal
from holdfast.proto.messages.drill import DrillPhase, DrillState

from ...base.repeat.code import installed, own_paths

NAME: Final = ".drill.json"


def write_pass(folder: str, layout: str, lost: Sequence[str]) -> None:
    """Record that this program has passed, although a restart loses the variables in `lost`."""
    code = {name: [path, _digest(path)] for name, path in own_paths().items()}
    record = {"layout": layout, "libraries": _libraries(), "code": code, "lost": lost}
    try:
        with within(BRIEF_S):
            _path_in(folder).write_bytes(json.dumps(record).encode())
    except (OSError, HoldfastError) as error:
        terminal.warning(f"cannot record the drill in {folder}, so the next launch repeats it: {error}")


def read_pass(folder: str, layout: str) -> DrillState | None:
    """The recorded pass, unless the code, the libraries or the layout have changed."""
    with contextlib.suppress(OSError, HoldfastError, ValueError, LookupError, TypeError, AttributeError):
        with within(BRIEF_S):
            record = read_record(_path_in(folder)) or {}
        files = own_paths()  # Some modules are imported only during training.
        changed = [path for name, (path, digest) in record["code"].items() if _digest(files.get(name, path)) != digest]
        changed += sorted(set(_libraries()).symmetric_difference(record["libraries"]))
        if record["layout"] != layout:
            changed.append("the layout")
        if not changed:
            return DrillState(phase=DrillPhase.DONE, passed=True, lost=tuple(map(str, record["lost"])))
        terminal.info(f"the drill runs again, because {changed[0]} has changed")
    return None


def _path_in(folder: str) -> Place:
    return own_place(locate(folder) / NAME, lambda path: {"layout", "libraries"} <= (read_record(path) or {}).keys())


def _digest(path: str) -> str:
    with contextlib.suppress(OSError):
        return hashlib.sha256(Path(path).read_bytes()).hexdigest()
    return ""


def _libraries() -> list[str]:
    """Python and the installed distributions, with their versions."""
    return [f"Python {sys.version.split()[0]}", *sorted(set(installed()))]
