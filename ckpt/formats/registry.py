"""Which format a path is of, and what a target's spelling means.

    "deepspeed:zero3,dp=6"  ──▶ Target("deepspeed", "zero3", {"dp": 6})  ──▶ deepspeed.write.write(...)
    kind : variant , option=value ...

Detection looks at names and first bytes, never at data. A format's module is imported when it is asked or written:
importing all of them takes longer than to adopt a checkpoint of one. Invariants: an unknown kind, variant or option
is a UsageError that lists the known ones, before anything is opened for writing.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from ..universal.accounting import framework_of, keeps_of, unevenness
from ..universal.disk import local_path
from ..universal.error_causes import naming_causes
from ..universal.errors import CorruptError, LossyError, UsageError
from ..universal.inventory import with_files, with_neighbours
from ..universal.model import BoxFilter, Checkpoint
from ..universal.open import is_ours, open_checkpoint
from ..universal.retention import POINTER, read_latest
from ..util.gc_pause import uncollected

if TYPE_CHECKING:
    from ..universal.read import Reader

Detect = Callable[[Path], bool]
Open = Callable[..., Checkpoint]


def _late(module: str, name: str) -> Callable[..., Any]:
    """The function `name` of a sibling module, which is imported at the first call."""

    def call(*args: Any, **options: Any) -> Any:
        return getattr(importlib.import_module(f"{__package__}.{module}"), name)(*args, **options)

    return call


FORMATS: Final[tuple[tuple[str, Detect, Open], ...]] = (
    ("holdfast", is_ours, open_checkpoint),
    ("deepspeed universal", _late("deepspeed.universal", "detect"), _late("deepspeed.universal", "open")),
    ("deepspeed", _late("deepspeed.read", "detect"), _late("deepspeed.read", "open")),
    ("dcp", _late("dcp.read", "detect"), _late("dcp.read", "open")),
    ("torch", _late("torch_files.state_dict", "detect"), _late("frameworks.lightning", "open")),
    ("framework folder", _late("frameworks.folders", "detect"), _late("frameworks.folders", "open")),
    ("safetensors", _late("safetensors", "detect"), _late("safetensors", "open")),
)
"""In the order in which they are asked. Ours first: a folder of ours holds safetensors too."""


def detect(path: Path | str) -> str | None:
    """The name of the format, or None."""
    return next((name for name, knows, _ in FORMATS if knows(local_path(path))), None)


@uncollected()
def open_any(path: Path | str, wanted: BoxFilter | None = None) -> Checkpoint:
    """The checkpoint at `path`, whatever its format; of a folder in which a job of ours saved, the latest.

    Files of a framework's folder that its reader does not use are listed in `opaque` or `skipped`.

    `wanted` says which parts of which tensors will be read. Where that saves time (DCP, whose parts are archives each)
    others are left out of their tensors: to read one is an IncompleteError then.
    """
    path = local_path(path)
    with naming_causes([path]):
        return _open_any(path, wanted)


def _open_any(path: Path, wanted: BoxFilter | None) -> Checkpoint:
    if not path.exists():
        raise UsageError("no such file or folder", path=str(path))
    for name, knows, opens in FORMATS:
        if knows(path):
            try:
                found = opens(path, wanted) if name == "dcp" else opens(path)
            except (TypeError, AttributeError, LookupError, ValueError, OverflowError) as error:
                # A list where all writers put a dictionary: readers check what they count on, this is for the rest.
                raise CorruptError(
                    f"a structure that no writer of {name} leaves: {type(error).__name__}: {error}", path=str(path)
                ) from error
            if name == "holdfast" or not path.is_dir():
                return found
            found = with_files(found)
            return with_neighbours(found, path, copy=False) if found.root.parent == path != found.root else found
    if (path / POINTER).is_file():  # where a job of ours saved; last, since other formats have such a file too
        return open_any(read_latest(path), wanted)
    raise UsageError("not a checkpoint of a format known here", path=str(path), known=[name for name, *_ in FORMATS])


@dataclass(frozen=True, slots=True)
class Target:
    kind: str
    variant: str = ""
    options: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Kind:
    """One kind of target: how it is written, and what it may be told."""

    write: Callable[..., None]
    variants: tuple[str, ...] = ("",)
    options: Mapping[str, type] = field(default_factory=dict)


DCP_OPTIONS: Final[Mapping[str, type]] = {
    "dp": int,
    "dim": int,
    "model": str,
    "optim": str,
    "flat": bool,
    "masters": bool,
}

TARGETS: Final[Mapping[str, Kind]] = {
    "deepspeed": Kind(
        _late("deepspeed.write", "write"),
        ("zero1", "zero2", "zero3"),
        {"dp": int, "tp": int, "ep": int, "dtype": str, "tag": str, "sub_group": int},
    ),
    "deepspeed-universal": Kind(_late("deepspeed.universal_write", "write"), ("",), {"tag": str}),
    "dcp": Kind(_late("dcp.write", "write"), ("",), DCP_OPTIONS),
    "fsdp2": Kind(partial(_late("dcp.write", "write"), fsdp2=True), ("",), DCP_OPTIONS),
    "hf": Kind(_late("safetensors", "write"), ("",), {"dtype": str, "file_bytes": int, "masters": bool}),
    "peft": Kind(_late("safetensors", "write"), ("",), {"dtype": str, "masters": bool}),
    "torch": Kind(_late("torch_files.state_dict", "write"), ("",), {"masters": bool}),
    "lightning": Kind(_late("frameworks.lightning", "write"), ("",), {"masters": bool}),
    **{
        name: Kind(partial(_late("frameworks.folder_writer", "write"), framework=name), ("",), {"masters": bool})
        for name in ("trainer", "accelerate")
    },
}


def native_target(checkpoint: Checkpoint) -> str:
    """The target that the checkpoint's own framework loads; "holdfast" if it has none of these frameworks."""
    name = framework_of(checkpoint)
    return name if name in TARGETS else "holdfast"


def kind_for(kind: str, checkpoint: Checkpoint) -> str:
    """The kind that is written: a torch file keeps the structure of its source, also if that is Lightning's."""
    return "lightning" if kind == "torch" and framework_of(checkpoint) == "lightning" else kind


def parse_target(text: str) -> Target:
    """A target from its spelling: kind[:variant][,option=value ...]; the colon may also introduce options."""
    kind, _, rest = text.partition(":")
    known = TARGETS.get(kind)
    if known is None:
        raise UsageError("an unknown target", target=kind, known=sorted([*TARGETS, "holdfast"]))
    variant, options = "", {}
    for word in filter(None, rest.split(",")):
        name, equals, value = word.partition("=")
        if not equals and not variant:
            variant = name
        elif name in known.options and equals:
            options[name] = _value(name, value, known.options[name])
        else:
            raise UsageError("an unknown option of the target", option=word, known=sorted(known.options))
    if variant not in known.variants:
        raise UsageError("an unknown variant of the target", variant=variant, known=list(known.variants))
    return Target(kind, variant, options)


def _value(name: str, text: str, kind: type) -> Any:
    if kind is str:
        return text
    if kind is bool and text in ("true", "false"):
        return text == "true"
    if kind is int and text.isascii() and text.isdigit() and len(text) < 16:
        return int(text)
    raise UsageError("an option of the wrong kind", option=name, value=text, wanted=kind.__name__)


def write_as(target: str | Target, reader: Reader, path: Path | str, *, allow_lossy: bool = False, **more: Any) -> None:
    """Write what `reader` reads to `path`, natively. Nothing is at `path` unless all of it is.

    `more` goes to the format's writer (such as `disk`). Our own format has its own Writer, in ckpt/universal.
    Raises LossyError if the source has copies that differ, or parameters of a group steps or states that differ and the
    target has no room for that, but for `allow_lossy`.
    """
    from ..universal.duplicate_check import agree
    from .source import Presented

    agree(reader, allow_lossy=allow_lossy)
    wanted = parse_target(target) if isinstance(target, str) else target
    kind = kind_for(wanted.kind, reader.checkpoint)
    keeps = keeps_of(kind)
    uneven = () if allow_lossy or keeps.apart else (*unevenness(reader.checkpoint),)
    if uneven:
        raise LossyError("; ".join(uneven), target=wanted.kind)
    options = {**wanted.options, **more}
    if wanted.variant:
        options["variant"] = wanted.variant
    TARGETS[kind].write(Presented(reader, keeps), local_path(path), **options)
