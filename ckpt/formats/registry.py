"""Detects the format of a path, and parses target specifications.

    "deepspeed:zero3,dp=6"  ──▶ Target("deepspeed", "zero3", {"dp": 6})  ──▶ deepspeed.write.write(...)
    kind : variant , option=value ...

Detection looks only at file names and leading bytes. A format's module is imported on first use, because importing all
of them takes longer than adopting a checkpoint.

Invariant: an unknown kind, variant or option raises a UsageError that lists the known ones, before anything is opened
for writing.
"""

import importlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

from ..remote.location import Location, Place
from ..universal.accounting import framework_of, keeps_of, unevenness
from ..universal.disk import local_path, place_of
from ..universal.errors import CorruptError, IncompleteError, LossyError, UsageError
from ..universal.folder_moves import is_unfinished
from ..universal.inventory import with_files, with_neighbours
from ..universal.lfs_hint import naming_lfs_pointers
from ..universal.model import BoxFilter, Checkpoint
from ..universal.open import is_ours, named_by_latest, open_checkpoint
from ..universal.read import Reader
from ..universal.retention import POINTER, newest_step, read_latest
from ..util.gc_pause import uncollected
from .ledger import recording
from .unrecognized import advice_for

Detect = Callable[[Path], bool]
Open = Callable[..., Checkpoint]


def _late(module: str, name: str) -> Callable[..., Any]:
    """Return a proxy for the function `name` of a sibling module, which is imported at the first call."""

    def call(*args: Any, **options: Any) -> Any:
        return getattr(importlib.import_module(f"{__package__}.{module}"), name)(*args, **options)

    return call


FORMATS: Final[tuple[tuple[str, Detect, Open], ...]] = (
    ("holdfast", is_ours, open_checkpoint),
    ("deepspeed universal", _late("deepspeed.universal", "detect"), _late("deepspeed.universal", "open")),
    ("deepspeed", _late("deepspeed.read", "detect"), _late("deepspeed.read", "open")),
    ("dcp", _late("dcp.read", "detect"), _late("dcp.read", "open")),
    ("torch", _late("torch_files.state_dict", "detect"), _late("frameworks.lightning", "open")),
    ("fsdp-ranks", _late("fsdp_ranks.read", "detect"), _late("fsdp_ranks.read", "open")),
    ("framework folder", _late("frameworks.folders", "detect"), _late("frameworks.folders", "open")),
    ("safetensors", _late("safetensors", "detect"), _late("safetensors", "open")),
)
"""The formats in detection order. Holdfast's comes first, because its folders also contain safetensors files."""


def detect(path: Path | str) -> str | None:
    """Detect the format of a checkpoint.

    Args:
        path: A checkpoint file or folder.

    Returns:
        The format's name in `FORMATS`, or None if no format recognizes the path.
    """
    return next((name for name, knows, _ in FORMATS if knows(local_path(path))), None)


@uncollected()
def open_any(path: Place | str, wanted: BoxFilter | None = None) -> Checkpoint:
    """Open a checkpoint in any supported format by reading its headers.

    Files in a framework's folder that its reader does not use are listed in the result's `opaque` or `skipped`.

    Args:
        path: A checkpoint file, folder or URL. For a Holdfast run folder, its latest checkpoint is opened.
        wanted: Selects the parts of tensors that will be read. Where it saves time (in DCP, each chunk is a separate
            archive), other parts are omitted, and reading one raises IncompleteError.

    Returns:
        A description of the checkpoint that refers to the original files.

    Raises:
        UsageError: The path does not exist or is not in a supported format.
        IncompleteError: Files or tensors are missing.
        CorruptError: A file is malformed, or the files contradict each other.
        UnsafeError: A pickle refers to code.
        MappingError: The checkpoint's layout is not supported.
        ObjectStoreError: A request to an object store failed.
    """
    place = place_of(path)
    if isinstance(place, Location):
        return _open_url(place, wanted)
    if is_unfinished(place) or is_unfinished(place.parent):
        raise IncompleteError("the writing or removal of this folder has not finished", path=str(place))
    with naming_lfs_pointers([place]):
        return _open_any(place, wanted)


def _open_url(url: Location, wanted: BoxFilter | None) -> Checkpoint:
    if is_ours(url):
        return open_checkpoint(url)
    if (newest := newest_step(url)) is not None:
        return open_checkpoint(newest)
    if (named := named_by_latest(url)) is not None and is_ours(named):
        return open_checkpoint(read_latest(url))
    from .from_url import open_url

    return open_url(url, detect, lambda copy: _open_any(copy, wanted))


def _open_any(path: Path, wanted: BoxFilter | None) -> Checkpoint:
    if not path.exists():
        raise UsageError("no such file or folder", path=str(path))
    if not is_ours(path) and (newest := newest_step(path)) is not None:
        return open_any(newest, wanted)
    for name, knows, opens in FORMATS:
        if knows(path):
            try:
                with recording() as ledger:
                    found = opens(path, wanted) if name == "dcp" else opens(path)
            except (TypeError, AttributeError, LookupError, ValueError, OverflowError) as error:
                # Readers check the structure that they rely on. This catches the rest, such as a list in place of a
                # dict.
                raise CorruptError(
                    f"unexpected structure in a {name} checkpoint: {type(error).__name__}: {error}", path=str(path)
                ) from error
            if name == "holdfast":
                return found
            from .census import accounted

            found = accounted(with_files(found) if path.is_dir() else found, ledger)
            return with_neighbours(found, path, copy=False) if found.root.parent == path != found.root else found
    if (
        path / POINTER
    ).is_file():  # checkpoints with other names; checked last because other formats also have this file
        return open_any(read_latest(path), wanted)
    advice = advice_for(path, detect, lambda inner: _open_any(inner, wanted))
    raise UsageError(
        "not a checkpoint in a supported format", path=str(path), known=[name for name, *_ in FORMATS], **advice
    )


@dataclass(frozen=True, slots=True)
class Target:
    """A parsed target specification, such as "deepspeed:zero3,dp=6".

    Attributes:
        kind: The format, a key of `TARGETS`.
        variant: The format's variant, such as "zero3", or "" if it has none.
        options: Options for the format's writer, such as `{"dp": 6}`.
    """

    kind: str
    variant: str = ""
    options: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Kind:
    """One kind of target: its writer, and the variants and options that it accepts."""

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
    "deepspeed-universal": Kind(
        _late("deepspeed.universal_write", "write"), ("", "zero1", "zero2", "zero3"), {"tag": str}
    ),
    "dcp": Kind(_late("dcp.write", "write"), ("",), DCP_OPTIONS),
    "fsdp2": Kind(partial(_late("dcp.write", "write"), fsdp2=True), ("",), DCP_OPTIONS),
    "fsdp-ranks": Kind(_late("fsdp_ranks.write", "write"), ("",), {"dp": int, "axis": str}),
    "hf": Kind(_late("safetensors", "write"), ("",), {"dtype": str, "file_bytes": int, "masters": bool}),
    "peft": Kind(_late("safetensors", "write"), ("",), {"dtype": str, "masters": bool}),
    "torch": Kind(_late("torch_files.state_dict", "write"), ("",), {"masters": bool}),
    "lightning": Kind(_late("frameworks.lightning", "write"), ("",), {"masters": bool}),
    **{
        name: Kind(partial(_late("frameworks.folder_writer", "write"), framework=name), ("",), {"masters": bool})
        for name in ("trainer", "accelerate")
    },
}


def kind_for(kind: str, checkpoint: Checkpoint) -> str:
    """Return the kind to write. A torch file keeps its source's structure, so a Lightning source stays Lightning."""
    return "lightning" if kind == "torch" and framework_of(checkpoint) == "lightning" else kind


def parse_target(text: str) -> Target:
    """Parse a target specification.

    Args:
        text: `kind[:variant][,option=value ...]`, or `kind:option=value,...` for a format without variants.

    Returns:
        The parsed target.

    Raises:
        UsageError: The kind, variant or an option is unknown, or an option's value has the wrong type.
    """
    kind, _, rest = text.partition(":")
    known = TARGETS.get(kind)
    if known is None:
        raise UsageError("unknown target format", target=kind, known=sorted([*TARGETS, "holdfast"]))
    variant, options = "", {}
    for word in filter(None, rest.split(",")):
        name, equals, value = word.partition("=")
        if not equals and not variant:
            variant = name
        elif name in known.options and equals:
            options[name] = _value(name, value, known.options[name])
        else:
            raise UsageError("unknown option for this target", option=word, known=sorted(known.options))
    if variant not in known.variants:
        raise UsageError("unknown variant for this target", variant=variant, known=list(known.variants))
    return Target(kind, variant, options)


def _value(name: str, text: str, kind: type) -> Any:
    if kind is str:
        return text
    if kind is bool and text in ("true", "false"):
        return text == "true"
    if kind is int and text.isascii() and text.isdigit() and len(text) < 16:
        return int(text)
    raise UsageError("the target option's value has the wrong type", option=name, value=text, wanted=kind.__name__)


def write_as(target: str | Target, reader: Reader, path: Path | str, *, allow_lossy: bool = False, **more: Any) -> None:
    """Write a checkpoint in another framework's native format.

    For Holdfast's own format, use the `Writer` in `holdfast.ckpt.universal`.

    Args:
        target: The format to write, such as "deepspeed:zero3,dp=6".
        reader: The checkpoint to read.
        path: The output path. It appears complete or not at all.
        allow_lossy: Write even in the cases that raise LossyError below.
        **more: Further options for the format's writer, such as `disk`.

    Raises:
        UsageError: The target is invalid, or cannot be written from this checkpoint.
        LossyError: The source has copies of a tensor that differ, or the parameters of one group differ in their steps
            or states and the target cannot represent that.
    """
    from ..universal.duplicate_check import agree
    from .streams import Presented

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
