"""From a reader to a checkpoint on disk, of our format or any other: the end of convert, merge and prune.

    Reader or View ──▶ estimate, refuse ──▶ our Writer (streaming, --resume) or a format's writer ──▶ whole target

Memory is a few blocks per job. Invariant: whatever happens, the target's name is a whole checkpoint or nothing; with
--no-sync, whatever happens but a loss of power or a failing disk right after it.
"""

from __future__ import annotations

import argparse
import threading
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from ..dtypes import ITEM_BYTES
from ..universal.account import TARGETS, UNREAD, notes_of
from ..universal.convert import float_dtype
from ..universal.copies import agree
from ..universal.disk import Disk, Unsynced
from ..universal.errors import UsageError
from ..universal.files import scratch
from ..universal.manifest import TOPIC
from ..universal.model import Checkpoint, TensorState
from ..universal.read import Reader
from ..universal.tools.plan import Estimate, Wanted, check, estimate
from ..universal.view import View, blocks
from ..universal.write.writer import Details, WriteOptions, Writer
from .console import Console, duration, human

OURS = "holdfast"


@dataclass(frozen=True, slots=True, kw_only=True)
class Transfer:
    target: Path
    spec: str = OURS
    """As "deepspeed:zero3,dp=6"; "holdfast" is ours."""
    more: Mapping[str, Any] = field(default_factory=dict)
    """Options for a format's writer, besides those in `spec`."""
    wanted: Wanted = field(default_factory=Wanted)
    parents: tuple[str, ...] = ()
    bytes_read: int = -1


def run(reader: Reader, job: Transfer, arguments: argparse.Namespace, console: Console) -> int:
    """Do it, or with --dry-run say what would be done."""
    kind = job.spec.partition(":")[0].partition(",")[0]
    told = _told(kind, job, arguments)
    native = job.spec.partition(",")[0]
    dtype = float_dtype(told["dtype"]) if kind == "hf" and told.get("dtype") else ""  # others keep the masters, too
    wanted = replace(job.wanted, kind=native if native in TARGETS else kind, masters=told.get("masters"), dtype=dtype)
    wanted = replace(wanted, losses=tuple(dict.fromkeys(_losses(reader))))
    for jobs in range(arguments.jobs, 0, -1):  # as many as fit into memory; at least one
        found = estimate(reader.checkpoint, job.target, wanted, jobs=jobs, bytes_read=job.bytes_read)
        if not arguments.max_memory or found.memory_bytes <= arguments.max_memory:
            break
    if arguments.dry_run:
        value = {"dry_run": True, "path": str(job.target), "jobs": jobs, **found.as_json()}
        console.result(value, _plan_lines(found, job, jobs))
        return 0
    for note in notes_of(reader.checkpoint):
        console.note(note)
    check(found, job.target, allow_lossy=arguments.allow_lossy, max_memory=arguments.max_memory)
    written = {}
    disk = Unsynced() if arguments.no_sync else Disk()
    with console.progress(console.verb, found.bytes_read, lambda: reader.bytes_read):
        if kind == OURS:
            agree(reader, allow_lossy=arguments.allow_lossy)
            written["bytes_written"] = write_ours(reader, job, arguments, jobs, disk)
        else:
            from ..formats.registry import write_as

            write_as(job.spec, reader, job.target, allow_lossy=arguments.allow_lossy, disk=disk, **job.more)
    value = {"path": str(job.target), **found.as_json(), "bytes_read": reader.bytes_read, **written}
    lost = [f"left out: {line}" for line in (*found.losses, *found.unasked)]
    text = f"{job.target}: {kind}, {found.tensors} tensors, {human(found.bytes_written)}"
    console.result(value, [*lost, text])
    return 0


def _losses(reader: Reader) -> list[str]:
    """Of all mappings on the way."""
    before = [loss for source in reader.sources for loss in _losses(source)] if isinstance(reader, View) else []
    return [*before, *getattr(reader, "losses", ())]


def _told(kind: str, job: Transfer, arguments: argparse.Namespace) -> dict[str, Any]:
    """The options of a format's writer. UsageError for what it does not take."""
    if kind == OURS:
        if job.spec != OURS:
            raise UsageError("our own format has no options in --to", to=job.spec)
        return {}
    for name in ("resume", "archive", "tile"):
        if getattr(arguments, name):
            raise UsageError(f"--{name} is for targets of our own format; leave it out", target=kind)
    from ..formats.registry import parse_target

    return {**parse_target(job.spec).options, **job.more}


def _plan_lines(found: Estimate, job: Transfer, jobs: int) -> list[str]:
    fits = "" if found.bytes_written <= found.free_bytes else "  NOT ENOUGH"
    return [
        f"would write {job.target} as {job.spec}: {found.tensors} tensors",
        f"  read    {human(found.bytes_read)}",
        f"  write   {human(found.bytes_written)} ({human(found.free_bytes)} free){fits}",
        f"  memory  about {human(found.memory_bytes)} with {jobs} jobs",
        f"  time    about {duration(found.seconds)} on an ordinary disk",
        *(f"  note    {note}" for note in (*found.notes, *found.unasked)),
        *(f"  loses   {loss}" for loss in found.losses),
    ]


# ---- our own format -----------------------------------------------------------------------------------------


def write_ours(reader: Reader, job: Transfer, arguments: argparse.Namespace, jobs: int, disk: Disk) -> int:
    """Stream every tensor into a checkpoint of our format; the bytes that were not there from a write before."""
    how = {name: getattr(arguments, name) for name in ("archive", "tile", "resume")}
    options = WriteOptions(direct=True, jobs=jobs, **how)
    source = reader.checkpoint
    with Writer(job.target, options, disk) as writer:
        writer.begin(source.states.values())
        _copy_all(reader, writer, source.states.values(), jobs)
        written = writer.bytes_written
        for name in source.opaque:
            writer.put_opaque(name, reader.opaque(name))
        writer.commit(details_of(source, job.parents))
    return written


def details_of(checkpoint: Checkpoint, parents: tuple[str, ...]) -> Details:
    """All that is no tensor. Topics that cannot be file names go together under one that can."""
    topics = {key: value for key, value in checkpoint.metadata.items() if TOPIC.match(key)}
    if isinstance(topics.get("source"), dict):  # what was left there is gone, and was agreed to
        topics["source"] = {key: value for key, value in topics["source"].items() if key != UNREAD}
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
    """Several tensors at a time: one is read while another is digested and written. The first error ends all."""
    local = threading.local()

    def copy(tensor: TensorState) -> None:
        for first, last in writer.missing(*tensor.key):
            for low, high in blocks(tensor, first, last):
                data = scratch(local, (high - low) * ITEM_BYTES[tensor.dtype])
                reader.read(*tensor.key, (low, high), data)
                writer.put(*tensor.key, data, (low, high))

    with ThreadPoolExecutor(jobs, thread_name_prefix="checkpoint-convert") as pool:
        list(pool.map(copy, tensors))
