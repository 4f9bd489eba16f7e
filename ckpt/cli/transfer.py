"""Writes a reader's checkpoint to a path or URL in any format: the last stage of the verbs that produce a checkpoint.

The cost and losses are estimated and checked first. The data is then streamed, using a few blocks of memory per job.

Invariant: after any failure, the target path holds either a complete checkpoint or nothing. With --no-sync this does
not cover a power loss or disk failure right after the write.
"""

import argparse
import contextlib
import threading
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from holdfast.proto.units import format_duration, format_size

from ..dtypes import ITEM_BYTES
from ..formats.registry import TARGETS as WRITERS
from ..formats.registry import kind_for, parse_target, write_as
from ..formats.torch_files.optimizer import GUESSED
from ..remote.location import Location, Place
from ..universal.accounting import (
    TARGETS,
    UNREAD,
    copied,
    framework_of,
    ignored_files,
    keeps_of,
    lost_files,
    notes_of,
    some,
)
from ..universal.disk import Disk, Unsynced
from ..universal.dtype_conversion import float_dtype
from ..universal.duplicate_check import agree
from ..universal.errors import CorruptError, LossyError, UsageError
from ..universal.file_kinds import SECOND_COPY
from ..universal.files import scratch
from ..universal.manifest import TOPIC
from ..universal.model import Checkpoint, TensorState
from ..universal.read import Reader
from ..universal.tools.plan import Estimate, Wanted, check, estimate, still_quantized
from ..universal.view import View, blocks, is_optimizer
from ..universal.write.staging import WriteOptions
from ..universal.write.writer import Details, Writer
from .arguments import MODEL_ORDER
from .console import Console
from .loadable import as_folder, under_loaders_names, unnamed_ties
from .model_folder import folder_notes
from .modules import lost_modules, other_modules
from .second_copies import second_copies
from .source import parameter_names
from .url_target import scratch_of, stream_holdfast, writing

HOLDFAST = "holdfast"
_STREAMED_FILES_BYTES = 64 << 20
"""Copied files are uploaded from memory."""
_DROP_ADVICE = "pass --drop-modules to accept the loss of these weights, and --allow-lossy for any other"
_BY_NAME = ("dcp", "fsdp2", "deepspeed", "deepspeed-universal")
"""The targets that store optimizer state under the names of the parameters."""
_PLAIN = {"safetensors": "hf", "transformers": "hf", "torch": "torch"}


@dataclass(frozen=True, slots=True, kw_only=True)
class Transfer:
    target: Place
    spec: str = HOLDFAST
    """The target format, such as "deepspeed:zero3,dp=6" or "holdfast"."""
    more: Mapping[str, Any] = field(default_factory=dict)
    """Options for the format's writer in addition to those in `spec`."""
    wanted: Wanted = field(default_factory=Wanted)
    parents: tuple[str, ...] = ()
    bytes_read: int = -1
    report: Mapping[str, Any] = field(default_factory=dict)
    """Further fields of the JSON result."""


def run(reader: Reader, job: Transfer, arguments: argparse.Namespace, console: Console) -> int:
    """Write the target, or with --dry-run report what would be written. Return the exit code."""
    kind = job.spec.partition(":")[0].partition(",")[0]
    options = _writer_options(kind, job, arguments)
    if not arguments.layout:
        reader = under_loaders_names(reader, kind, console, release=getattr(arguments, "transformers", None))
    _refuse_guessed_names(reader.checkpoint, kind, arguments)
    modules = []
    if kind in ("hf", "peft"):
        modules = _lost_modules(reader.checkpoint, kind, job, arguments, console)
        for note in folder_notes(reader.checkpoint) if kind == "hf" and not arguments.layout else ():
            console.note(note)
        reader = as_folder(reader, kind, options, console, rename=not arguments.layout)
    elif kind != HOLDFAST:
        from ..formats.frameworks.from_job import for_target

        reader = for_target(reader, kind, order=parameter_names(arguments), modules=other_modules(reader.checkpoint))
        modules = _lost_modules(reader.checkpoint, kind, job, arguments, console)
    native = job.spec.partition(",")[0]
    # Only these targets get a dtype here, because the others also keep the master copies.
    dtype = float_dtype(options["dtype"]) if kind in ("hf", "peft") and options.get("dtype") else ""
    layout = kind_for(native if native in TARGETS else kind, reader.checkpoint)
    wanted = replace(job.wanted, kind=layout, masters=options.get("masters"), dtype=dtype)
    wanted = replace(wanted, memory_extra=wanted.memory_extra + _memory(reader))
    losses = [*modules, *_losses(reader), *unnamed_ties(reader.checkpoint, kind)]
    wanted = replace(wanted, losses=tuple(dict.fromkeys([*wanted.losses, *losses])))
    repeated = second_copies(reader) if "tensors" not in keeps_of(layout).files else set()
    for jobs in range(arguments.jobs, 0, -1):  # use as many jobs as fit in memory, but at least one
        found = estimate(reader.checkpoint, scratch_of(job.target), wanted, jobs=jobs, bytes_read=job.bytes_read)
        found = _with_files(found, reader, wanted, repeated)
        if not arguments.max_memory or found.memory_bytes <= arguments.max_memory:
            break
    streamed = _is_streamed(reader.checkpoint, job, arguments)
    found = replace(found, free_bytes=None) if streamed else found
    files = copied(reader.checkpoint, keeps_of(layout))
    if arguments.dry_run:
        value = {"dry_run": True, "path": str(job.target), "jobs": jobs, **found.as_json(), "copied": files}
        console.result(value, [*_plan_lines(found, job, jobs), *([f"  copies  {some(files)}"] if files else [])])
        return 0
    for note in (
        *notes_of(reader.checkpoint),
        *_resume_notes(reader.checkpoint, layout),
        *still_quantized(reader.checkpoint, dtype),
    ):
        console.note(note)
    if kind in ("dcp", "fsdp2") and not (
        "key_layout" in reader.checkpoint.topic("source") or {"model", "optim"} & {*options}
    ):
        console.note('the keys are "model" and "optim"; if the job has others, add model=KEY,optim=KEY to --to')
    if kind == "deepspeed-universal" and not parse_target(job.spec).variant:
        from ..formats.deepspeed.universal_write import default_form_note

        console.note(default_form_note())
    _refuse_damage(reader.checkpoint, may_omit=arguments.allow_lossy or wanted.weights_only)
    if modules and hasattr(arguments, "drop_modules"):
        raise LossyError("; ".join(found.losses), target=kind, next=_DROP_ADVICE)
    check(found, job.target, allow_lossy=arguments.allow_lossy, max_memory=arguments.max_memory)
    with contextlib.ExitStack() as stack:
        local = None if streamed else stack.enter_context(writing(job.target, console, jobs))
        before = reader.bytes_read
        with console.progress(console.verb, found.bytes_read, lambda: reader.bytes_read - before):
            written = _write(reader, job, local, arguments, jobs)
    value = {"path": str(job.target), **found.as_json(), "bytes_read": reader.bytes_read, **written, "copied": files}
    lost = [f"left out: {line}" for line in (*found.losses, *found.unasked)]
    text = f"{job.target}: {kind}, {found.tensors} tensors, {format_size(found.bytes_written)}"
    copies = [f"copied: {some(files)}"] if files else []
    console.result({**value, **job.report}, [*lost, *copies, text])
    return 0


def _lost_modules(
    source: Checkpoint, kind: str, job: Transfer, arguments: argparse.Namespace, console: Console
) -> list[str]:
    """Return the losses of modules that need consent. A request for weights alone only names the undeclared ones."""
    lost = lost_modules(source, keeps_of(kind))
    if not lost:
        return []
    needs_consent = not job.wanted.weights_only or lost_modules(source, keeps_of(kind), only_declared=True)
    if needs_consent and not getattr(arguments, "drop_modules", False):
        return lost
    console.note(lost[0])
    return []


def _refuse_guessed_names(source: Checkpoint, kind: str, arguments: argparse.Namespace) -> None:
    """A wrong guess is harmless only while every optimizer state keeps its number."""
    is_guessed = GUESSED in notes_of(source) and any(map(is_optimizer, source.states.values()))
    if not is_guessed or not keeps_of(kind).optimizer or getattr(arguments, "param_names", None) == MODEL_ORDER:
        return
    has_numbered_keys = kind in ("dcp", "fsdp2") and "key_layout" in source.topic("source")
    if arguments.layout or (kind in _BY_NAME and not has_numbered_keys):
        raise LossyError(
            "the optimizer's states have no names, and several assignments to the parameters fit their shapes",
            target=kind,
            next=f"convert with --param-names FILE, or with --param-names {MODEL_ORDER} if the optimizer got "
            "model.parameters() or was created by transformers' Trainer",
        )


def _refuse_damage(source: Checkpoint, *, may_omit: bool) -> None:
    damaged = source.topic("source").get("damaged")
    if damaged and isinstance(damaged, dict) and not may_omit:
        advice = "restore it, or pass --allow-lossy to omit it"
        raise CorruptError("a file of the training state is damaged", file=next(iter(damaged)), next=advice)


def _is_streamed(source: Checkpoint, job: Transfer, arguments: argparse.Namespace) -> bool:
    """Whether the output needs no local copy. The saver's uploader has no tiles or memory limit."""
    is_bulky = sum(span.nbytes for span in source.opaque.values()) > _STREAMED_FILES_BYTES
    plain = not (is_bulky or arguments.tile or arguments.max_memory)
    return isinstance(job.target, Location) and job.spec == HOLDFAST and plain


def _write(
    reader: Reader, job: Transfer, path: Path | None, arguments: argparse.Namespace, jobs: int
) -> dict[str, int]:
    """Write the output to `path`, or else stream it to the job's URL. Return additional fields of the result."""
    disk = Unsynced() if arguments.no_sync or path != job.target else Disk()
    if job.spec != HOLDFAST:
        assert path is not None
        write_as(job.spec, reader, path, allow_lossy=arguments.allow_lossy, disk=disk, **job.more)
        return {}
    agree(reader, allow_lossy=arguments.allow_lossy)
    details = details_of(reader.checkpoint, job.parents)
    if path is not None:
        return {"bytes_written": write_holdfast(reader, path, details, arguments, jobs, disk)}
    assert isinstance(job.target, Location)
    return {"bytes_written": stream_holdfast(reader, job.target, details, archive=arguments.archive)}


def _with_files(found: Estimate, reader: Reader, wanted: Wanted, repeated: set[str]) -> Estimate:
    """Extend the estimate with the source's other files: add the bytes of those copied, and list those omitted."""
    checkpoint, keeps = reader.checkpoint, keeps_of(wanted.kind, wanted.masters)
    nbytes = sum(checkpoint.opaque[name].nbytes for name in copied(checkpoint, keeps))
    base = getattr(reader, "unasked", ())
    checkpoint = replace(
        checkpoint,
        opaque={name: span for name, span in checkpoint.opaque.items() if name not in repeated},
        skipped={**checkpoint.skipped, **dict.fromkeys(repeated, SECOND_COPY)},
    )
    lost = lost_files(checkpoint, keeps, weights_only=wanted.weights_only)
    unneeded = [line for line in lost_files(checkpoint, keeps) if line not in lost]
    return replace(
        found,
        bytes_read=found.bytes_read + nbytes,
        bytes_written=found.bytes_written + nbytes,
        losses=(*found.losses, *lost, *(() if wanted.weights_only else base)),
        unasked=(*found.unasked, *unneeded, *ignored_files(checkpoint), *(base if wanted.weights_only else ())),
    )


def _resume_notes(checkpoint: Checkpoint, kind: str) -> list[str]:
    """Return warnings for a framework that will resume from optimizer state that it did not save."""
    framework = keeps_of(kind).framework
    if framework == "fsdp-ranks" and (saved := len(checkpoint.topic("client").get("extra_state", ()))):
        return [f"rank R gets the generators and other extra state of the source's rank R mod {saved}"]
    if not framework or framework == framework_of(checkpoint) or checkpoint.completeness.get("optimizer") == "absent":
        return []
    return [
        f"the source was not saved by {framework}: the optimizer that resumes must have the same groups with the "
        "parameters in the same order (see `inspect --json`), and the source's loop state is not translated"
    ]


def _memory(reader: Reader) -> int:
    """Return the total size of the block caches of all mappings between `reader` and the files."""
    own: int = getattr(reader, "memory", 0)
    return own + sum(map(_memory, reader.sources if isinstance(reader, View) else ()))


def _losses(reader: Reader) -> list[str]:
    """Return the losses of all mappings between `reader` and the files."""
    before = [loss for source in reader.sources for loss in _losses(source)] if isinstance(reader, View) else []
    return [*before, *getattr(reader, "losses", ())]


def _writer_options(kind: str, job: Transfer, arguments: argparse.Namespace) -> dict[str, Any]:
    """Return the options for the format's writer. Raises UsageError for an option that the format does not take."""
    for name in ("resume", "no_sync") if isinstance(job.target, Location) else ():
        if getattr(arguments, name):
            raise UsageError(f"--{name.replace('_', '-')} applies only to a local target; remove it")
    if kind == HOLDFAST:
        if job.spec != HOLDFAST:
            raise UsageError("--to holdfast takes no options", to=job.spec)
        return {}
    return {**parse_target(job.spec).options, **job.more}


def _plan_lines(found: Estimate, job: Transfer, jobs: int) -> list[str]:
    free = found.free_bytes
    space = (
        "" if free is None else f" ({format_size(free)} free){'' if found.bytes_written <= free else '  NOT ENOUGH'}"
    )
    return [
        f"would write {job.target} as {job.spec}: {found.tensors} tensors",
        f"  read    {format_size(found.bytes_read)}",
        f"  write   {format_size(found.bytes_written)}{space}",
        f"  memory  about {format_size(found.memory_bytes)} with {jobs} jobs",
        f"  time    about {format_duration(found.seconds)} on an ordinary disk",
        *(f"  note    {note}" for note in (*found.notes, *found.unasked)),
        *(f"  loses   {loss}" for loss in found.losses),
    ]


# ---- Holdfast's format --------------------------------------------------------------------------------------


def write_holdfast(
    reader: Reader, path: Path, details: Details, arguments: argparse.Namespace, jobs: int, disk: Disk
) -> int:
    """Stream all tensors into a Holdfast checkpoint. Return the bytes written, excluding those of a resumed write."""
    how = {name: getattr(arguments, name) for name in ("archive", "tile", "resume")}
    options = WriteOptions(direct=True, jobs=jobs, **how)
    source = reader.checkpoint
    with Writer(path, options, disk) as writer:
        writer.begin(source.states.values())
        _copy_all(reader, writer, source.states.values(), jobs)
        written = writer.bytes_written
        for name in source.opaque:
            writer.put_opaque(name, reader.opaque_blocks(name))
        writer.commit(details)
    return written


def details_of(checkpoint: Checkpoint, parents: tuple[str, ...]) -> Details:
    """Collect everything except the tensors. Topics that are not valid file names are grouped under "other"."""
    topics = {key: value for key, value in checkpoint.metadata.items() if TOPIC.match(key)}
    if isinstance(topics.get("source"), dict):  # the user has accepted that unread and damaged data is dropped
        topics["source"] = {key: value for key, value in topics["source"].items() if key not in (UNREAD, "damaged")}
    odd = {key: value for key, value in checkpoint.metadata.items() if not TOPIC.match(key)}
    if odd:
        topics["other"] = {**topics.get("other", {}), **odd}
    return Details(
        metadata=topics,
        groups=checkpoint.groups,
        steps=checkpoint.steps,
        aliases=checkpoint.aliases,
        completeness=checkpoint.completeness,
        parents=parents or ((checkpoint.id,) if checkpoint.id else ()),
    )


def _copy_all(reader: Reader, writer: Writer, tensors: Iterable[TensorState], jobs: int) -> None:
    """Copy several tensors at once, so that reading overlaps checksumming and writing. The first error is raised."""
    local = threading.local()

    def copy(tensor: TensorState) -> None:
        for first, last in writer.missing(*tensor.key):
            for low, high in blocks(tensor, first, last):
                data = scratch(local, (high - low) * ITEM_BYTES[tensor.dtype])
                reader.read(*tensor.key, (low, high), data)
                writer.put(*tensor.key, data, (low, high))

    with ThreadPoolExecutor(jobs, thread_name_prefix="checkpoint-convert") as pool:
        list(pool.map(copy, tensors))


# ---- --to source --------------------------------------------------------------------------------------------


def target_spec(to: str, source: Checkpoint) -> str:
    """`to`, with "source" replaced by the format of `source`."""
    if to != "source":
        return to
    if framework_of(source) or not source.foreign:
        return framework_of(source) if framework_of(source) in WRITERS else HOLDFAST
    if source.format not in _PLAIN:
        raise UsageError(
            f"--to source does not support the format {source.format}",
            next="pass the target format and its ranks to --to",
        )
    return _PLAIN[source.format]


def note_own_format(result: Checkpoint, spec: str, console: Console) -> None:
    """Warn that a framework's checkpoint is about to become one that the framework cannot load."""
    if spec == HOLDFAST and (framework := framework_of(result)):
        console.note(f"the result is in Holdfast's format; add --to source for one that {framework} loads")
