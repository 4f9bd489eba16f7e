"""`slice`: what one rank of a number of ranks holds, as a safetensors file or stream; nothing else is read.

    rank 1 of 4 along dim 0:   w [13, 8]  ──▶  rows [4, 8)      rows by ceil(13 / 4), as DTensor's Shard(0) cuts

The file's header has each shard's place under DCP_SHARDING_INFO, so that all ranks' files in one folder are a
Hugging Face folder of shards. States other than values are named NAME::STATE. Scalars go to every rank.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from ..dtypes import ITEM_BYTES
from ..formats.source import box_stream
from ..universal.accounting import is_private
from ..universal.disk import explained
from ..universal.errors import UsageError
from ..universal.geometry import lengths_of, share, volume
from ..universal.model import Box, Checkpoint, TensorState
from ..universal.read import Reader
from ..universal.safetensors_header import build_header
from ..universal.view import is_optimizer
from ..universal.write.output import Folder
from .arguments import Parser, add_layout
from .console import Console, human
from .source import open_reader

EXAMPLES: Final = """\
  holdfast ckpt slice run --rank 0 --world 8 --out rank0.safetensors
  holdfast ckpt slice run --rank 3 --world 8 --out - | ssh node3 'cat > rank3.safetensors'
  holdfast ckpt slice run --rank 1 --world 4 --dim 1 --states all --out part.safetensors
  holdfast ckpt slice run --rank 0 --world 2 --out shards/shard-00001-model-00001-of-00001.safetensors"""
VALUES: Final = ("weight", "buffer")


@dataclass(frozen=True, slots=True)
class Shard:
    """What a rank holds of a tensor."""

    tensor: TensorState
    name: str
    box: Box

    @property
    def nbytes(self) -> int:
        return volume(self.box) * ITEM_BYTES[self.tensor.dtype]


def add(parser: Parser) -> None:
    parser.add_argument("source", help="checkpoint of any format, or a run's folder")
    parser.add_argument("--rank", type=int, required=True, help="from 0")
    parser.add_argument("--world", type=int, required=True, help="number of ranks")
    parser.add_argument("--dim", type=int, default=0, help="dimension that is cut (0)")
    parser.add_argument("--states", default="values", metavar="S,T", help="values, optimizer, all, or names of states")
    parser.add_argument("--out", required=True, metavar="FILE", help="- is stdout")
    parser.add_argument("--dry-run", action="store_true", help="say what would be written")
    parser.add_argument("--no-verify", action="store_true", help="do not check the digests of what is read")
    add_layout(parser)


def run(arguments: argparse.Namespace, console: Console) -> int:
    rank, world = arguments.rank, arguments.world
    if world < 1 or not 0 <= rank < world or arguments.dim < 0:
        raise UsageError("a rank is from 0 on and below the world", rank=rank, world=world, dim=arguments.dim)
    if arguments.out == "-" and arguments.json:
        raise UsageError("with --out - the bytes are on stdout: leave out --json")
    with open_reader(arguments, arguments.source) as reader:
        shards = shards_of(reader.checkpoint, arguments.states, rank, world, arguments.dim)
        total = sum(shard.nbytes for shard in shards)
        value = {"path": arguments.out, "rank": rank, "world": world, "tensors": len(shards), "bytes": total}
        text = f"{arguments.out}: rank {rank} of {world}, {len(shards)} tensors, {human(total)}"
        if arguments.dry_run:
            console.result({**value, "dry_run": True}, [f"would write {text}"])
            return 0
        with console.progress("slice", total, lambda: reader.bytes_wanted):
            if arguments.out == "-":
                for piece in stream(reader, shards):
                    sys.stdout.buffer.write(piece)
                sys.stdout.buffer.flush()
                return 0
            write(Path(arguments.out), stream(reader, shards))
        console.result({**value, "bytes_read": reader.bytes_read}, [text])
    return 0


def shards_of(checkpoint: Checkpoint, wanted: str, rank: int, world: int, dim: int) -> list[Shard]:
    """The rank's part of every tensor that is wanted, aligned tensors first."""
    states = wanted.split(",")
    known = {tensor.state for tensor in checkpoint.states.values()} | {"values", "optimizer", "all"}
    for state in states:
        if state not in known:
            raise UsageError("no such state", state=state, known=sorted(known))
    found = []
    for tensor in checkpoint.states.values():
        kind = "optimizer" if is_optimizer(tensor) or tensor.state == "fp32" else "values"
        if is_private(tensor) or not {tensor.state, kind, "all"} & set(states):
            continue
        name = tensor.name if tensor.state in VALUES else f"{tensor.name}::{tensor.state}"
        found.append(Shard(tensor, name, share(tensor.shape, dim, rank, world)))
    if not found:
        raise UsageError("nothing of that is in the checkpoint", states=wanted)
    return sorted(found, key=lambda shard: -ITEM_BYTES[shard.tensor.dtype])


def stream(reader: Reader, shards: list[Shard]) -> Iterator[bytes | memoryview]:
    """A safetensors file: its header, and its tensors in pieces of a few MiB."""
    rows = [(shard.name, shard.tensor.dtype, lengths_of(shard.box), shard.nbytes) for shard in shards]
    places = {shard.name: {"saved_offsets": [low for low, _ in shard.box]} for shard in shards}
    yield build_header(rows, {"format": "pt", "DCP_VERSION": "1.0", "DCP_SHARDING_INFO": json.dumps(places)})
    for shard in shards:
        yield from box_stream(reader, shard.tensor, shard.box)


def write(target: Path, pieces: Iterator[bytes | memoryview]) -> None:
    """A file that appears whole, durable, or not at all."""
    folder = Folder(target, single="slice")
    with folder, explained(target, "writing a slice"), folder.disk.writing(folder.path / "slice") as fd:
        at = 0
        for piece in pieces:
            folder.disk.pwrite(fd, memoryview(piece), at)
            at += memoryview(piece).nbytes
