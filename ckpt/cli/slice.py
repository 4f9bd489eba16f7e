"""`slice`: write one rank's shard of every tensor as a safetensors file or stream, reading only that shard.

Tensors are split like DTensor's Shard(dim): with shape [13, 8] and 4 ranks, each rank gets up to ceil(13 / 4) rows, so
rank 1 gets rows [4, 8). Every rank gets the scalars.

The header records each shard's offset under DCP_SHARDING_INFO, so the files of all ranks together form a sharded
Hugging Face folder. It also has the model's ties and configuration, for a later export of that folder. States other
than weights and buffers are named NAME::STATE.
"""

import argparse
import json
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from holdfast.proto.units import format_size

from ..dtypes import ITEM_BYTES
from ..formats.configs import GENERATION_CONFIG
from ..formats.safetensors import header_configs
from ..formats.streams import box_stream
from ..universal.accounting import is_private
from ..universal.disk import explained, place_of
from ..universal.errors import UsageError
from ..universal.geometry import lengths_of, share, volume
from ..universal.jsonio import parse_saved
from ..universal.layout import WEIGHT_STATES
from ..universal.model import Box, Checkpoint, TensorState
from ..universal.read import Reader
from ..universal.safetensors_header import build_header
from ..universal.view import is_optimizer
from ..universal.write.output import Folder
from .arguments import Parser, add_layout
from .console import Console
from .source import open_reader
from .url_target import writing

EXAMPLES: Final = """\
  holdfast ckpt slice run --rank 0 --world 8 --out rank0.safetensors
  holdfast ckpt slice run --rank 3 --world 8 --out - | ssh node3 'cat > rank3.safetensors'
  holdfast ckpt slice run --rank 1 --world 4 --dim 1 --states all --out part.safetensors
  holdfast ckpt slice run --rank 0 --world 2 --out shards/shard-00001-model-00001-of-00001.safetensors"""


@dataclass(frozen=True, slots=True)
class Shard:
    """One rank's part of a tensor."""

    tensor: TensorState
    name: str
    box: Box

    @property
    def nbytes(self) -> int:
        return volume(self.box) * ITEM_BYTES[self.tensor.dtype]


def add(parser: Parser) -> None:
    parser.add_argument("source", help="checkpoint in any supported format, or a run folder")
    parser.add_argument("--rank", type=int, required=True, help="rank whose shard to write, counted from 0")
    parser.add_argument("--world", type=int, required=True, help="number of ranks")
    parser.add_argument("--dim", type=int, default=0, help="dimension along which tensors are sharded (default: 0)")
    parser.add_argument(
        "--states",
        default="values",
        metavar="S,T",
        help="states to include: values (default), optimizer, all, or state names",
    )
    parser.add_argument("--out", required=True, metavar="FILE", help="output file, or - for stdout")
    parser.add_argument("--dry-run", action="store_true", help="show what would be written, and write nothing")
    parser.add_argument("--no-verify", action="store_true", help="do not verify digests while reading")
    add_layout(parser)


def run(arguments: argparse.Namespace, console: Console) -> int:
    rank, world = arguments.rank, arguments.world
    if world < 1 or not 0 <= rank < world or arguments.dim < 0:
        raise UsageError(
            "--rank must be from 0 to --world - 1, and --dim must not be negative",
            rank=rank,
            world=world,
            dim=arguments.dim,
        )
    if arguments.out == "-" and arguments.json:
        raise UsageError("--json cannot be combined with --out -, which writes the data to stdout")
    with open_reader(arguments, arguments.source, console) as reader:
        shards = shards_of(reader.checkpoint, arguments.states, rank, world, arguments.dim)
        total = sum(shard.nbytes for shard in shards)
        value = {"path": arguments.out, "rank": rank, "world": world, "tensors": len(shards), "bytes": total}
        text = f"{arguments.out}: rank {rank} of {world}, {len(shards)} tensors, {format_size(total)}"
        if arguments.dry_run:
            console.result({**value, "dry_run": True}, [f"would write {text}"])
            return 0
        progress = console.progress("slice", total, lambda: reader.bytes_wanted)
        if arguments.out == "-":
            with progress:
                for piece in stream(reader, shards):
                    sys.stdout.buffer.write(piece)
                sys.stdout.buffer.flush()
            console.name_steps()
            return 0
        with writing(place_of(arguments.out), console) as path, progress:
            write(path, stream(reader, shards))
        console.result({**value, "bytes_read": reader.bytes_read}, [text])
    return 0


def shards_of(checkpoint: Checkpoint, wanted: str, rank: int, world: int, dim: int) -> list[Shard]:
    """Return the rank's shard of each selected tensor, widest dtype first so that all are aligned."""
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
        name = tensor.name if tensor.state in WEIGHT_STATES else f"{tensor.name}::{tensor.state}"
        found.append(Shard(tensor, name, share(tensor.shape, dim, rank, world)))
    if not found:
        raise UsageError("the checkpoint has no tensors with the requested states", states=wanted)
    return sorted(found, key=lambda shard: -ITEM_BYTES[shard.tensor.dtype])


def stream(reader: Reader, shards: list[Shard]) -> Iterator[bytes | memoryview]:
    """Yield a safetensors file: the header, then the tensor data in blocks of a few MiB."""
    rows = [(shard.name, shard.tensor.dtype, lengths_of(shard.box), shard.nbytes) for shard in shards]
    places = {shard.name: {"saved_offsets": [low for low, _ in shard.box]} for shard in shards}
    metadata = dict(reader.checkpoint.metadata)
    if GENERATION_CONFIG in reader.checkpoint.opaque:
        metadata["generation_config"] = parse_saved(reader.opaque(GENERATION_CONFIG), GENERATION_CONFIG)
    ties = {alias: owner for alias, owner in reader.checkpoint.aliases.items() if owner in places}
    yield build_header(
        rows,
        {
            **ties,
            **header_configs(metadata),
            "format": "pt",
            "DCP_VERSION": "1.0",
            "DCP_SHARDING_INFO": json.dumps(places),
        },
    )
    for shard in shards:
        yield from box_stream(reader, shard.tensor, shard.box)


def write(target: Path, pieces: Iterator[bytes | memoryview]) -> None:
    """Write a file atomically and durably."""
    folder = Folder(target, single="slice")
    with folder, explained(target, "writing a slice"):
        folder.disk.write_blocks(folder.path / "slice", pieces)
