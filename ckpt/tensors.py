"""Load a checkpoint in any supported format as torch tensors, either complete or sharded for one rank.

    from holdfast.ckpt.tensors import load

    weights = load("runs/a/step-00000100")             # {name: tensor}
    model.load_state_dict(load("global_step100"))      # DeepSpeed, DCP, safetensors and torch.save work too
    exp_avg = load("runs/a/step-00000100", state="exp_avg")
    load("runs/a/step-00000100", into=dict(model.named_parameters()))
    load("runs/a/step-00000100", rank=3, world=8)      # reads little more than rank 3's rows of each tensor

If the format has digests, the data is verified while it is still in the CPU cache. New tensors use huge pages, because
faulting in 4 KiB pages takes longer than reading the file. torch is imported on the first call. For arbitrary regions
and dtype conversion, use `holdfast.ckpt.universal.read.Reader`.
"""

import warnings
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from .dtypes import ITEM_BYTES, TORCH_NAMES
from .formats.registry import open_any
from .universal.accounting import notes_of, strange
from .universal.declared_ties import with_declared_ties
from .universal.errors import IncompleteError, UsageError
from .universal.geometry import intersect, lengths_of, share, volume
from .universal.model import Box, Checkpoint, TensorState
from .universal.model_names import under_model_names
from .universal.read import Reader

if TYPE_CHECKING:
    import torch


def load(
    path: Path | str,
    *,
    state: str = "weight",
    names: Collection[str] | None = None,
    into: Mapping[str, torch.Tensor] | None = None,
    rank: int = 0,
    world: int = 1,
    dim: int | Mapping[str, int] = 0,
    verify: bool = True,
    jobs: int = 2,
) -> dict[str, torch.Tensor]:
    """Load tensors from a checkpoint onto the CPU, either complete or as one rank's shards.

    Warns about tensors that are not understood, and about optimizer state that only its order matches to parameters.

    Args:
        path: The path or URL of any checkpoint that `holdfast ckpt` reads, or of a Holdfast run folder for its latest.
        state: The state to load for each parameter, such as "fp32" (the master copy) or "exp_avg". "weight" loads the
            complete model, including buffers, and uses the master copy of any parameter saved without its weight.
        names: The tensors to load. By default, all that have `state`.
        into: Existing tensors to fill, by name; only these names are read. Each must be contiguous and on the CPU, and
            match the dtype and shape of the data.
        rank: The rank whose shards to load, from 0 to `world - 1`.
        world: The number of shards. The default, 1, loads complete tensors.
        dim: The dimension to split into shards of `ceil(n / world)`, like DTensor's `Shard(dim)`, or a mapping from
            name to dimension. A tensor that is not in the mapping, or lacks that dimension, is loaded in full.
        verify: Whether to check the digests of the chunks that contain the requested data.
        jobs: The number of threads that read and verify. Object storage uses at least 16.

    Returns:
        A dict from name to tensor: new tensors, or those of `into`. An empty shard has size 0 along `dim`. Tied names
        share one new tensor.

    Raises:
        UsageError: An argument is invalid, or a tensor in `into` does not match.
        IncompleteError: A requested tensor is missing or incomplete.
        CorruptError: A digest does not match. The error names the file, tensor and byte range.
        ObjectStoreError: An object store is unreachable or denied a request.
    """
    import torch

    _check_shard(rank, world, dim)
    states = ("fp32", "buffer", "weight") if state == "weight" else (state,)
    selected = None if into is None and names is None else frozenset(into if into is not None else names or ())

    def shard_box(name: str, shape: tuple[int, ...]) -> Box:
        cut = dim if isinstance(dim, int) else dim.get(name, len(shape))
        return share(shape, cut, rank, world)

    def wanted_part(name: str, of: str, shape: tuple[int, ...], box: Box) -> bool:
        chosen = (of in states or state.startswith(f"{of}.")) and (selected is None or name in selected)
        return chosen and intersect(shard_box(name, shape), box) is not None

    checkpoint = with_declared_ties(under_model_names(open_any(path, wanted_part)))
    tensors = _select(checkpoint, state, states, names if into is None else into)
    for note in notes_of(checkpoint) if state not in ("weight", "fp32") else strange(checkpoint):
        warnings.warn(f"{path}: {note}", stacklevel=2)
    with Reader(checkpoint, verify=verify, jobs=jobs) as reader, torch.no_grad():
        return _filled(reader, {name: (one, shard_box(name, one.shape)) for name, one in tensors.items()}, into)


def _check_shard(rank: int, world: int, dim: int | Mapping[str, int]) -> None:
    if world < 1 or not 0 <= rank < world or min([dim] if isinstance(dim, int) else dim.values(), default=0) < 0:
        message = "rank must be from 0 to world - 1, and dim must not be negative"
        raise UsageError(message, rank=rank, world=world, dim=dim)


def _select(
    checkpoint: Checkpoint, state: str, states: tuple[str, ...], names: Collection[str] | None
) -> dict[str, TensorState]:
    """Return the tensors called `names`, or all that have the state. Raises IncompleteError if one is missing."""
    held, tied = _held(checkpoint, states)
    every = [name for name in held if state == "weight" or name not in tied]
    wanted = list(every if names is None else names)
    missing = [name for name in wanted if name not in held]
    if missing or not wanted:
        known = sorted({of for _, of in checkpoint.states})
        name, unread = missing[0] if missing else "", "; ".join(strange(checkpoint))
        raise IncompleteError("no such tensor", name=name, state=state, states=known, unread=unread)
    return {name: held[name] for name in wanted}


def _filled(
    reader: Reader, wanted: Mapping[str, tuple[TensorState, Box]], into: Mapping[str, torch.Tensor] | None
) -> dict[str, torch.Tensor]:
    """Read the parts and return them by name. Tied names share a new tensor, but every tensor in `into` is filled."""
    parts = {name: (*tensor.key, box, "" if into is None else name) for name, (tensor, box) in wanted.items()}
    outputs = {
        parts[name]: _destination(*part, into[name] if into is not None else None) for name, part in wanted.items()
    }
    reader.read_many((name, state, box, _bytes(output)) for (name, state, box, _), output in outputs.items())
    return {name: outputs[part] for name, part in parts.items()}


def _held(checkpoint: Checkpoint, states: tuple[str, ...]) -> tuple[dict[str, TensorState], set[str]]:
    """Return the tensors by name, including aliases, and the names that exist only as aliases.

    If a tensor has several of `states`, the last one is used.
    """
    held: dict[str, TensorState] = {}
    for of in states:
        held |= {name: tensor for (name, kept), tensor in checkpoint.states.items() if kept == of}
    tied = {name: held[owner] for name, owner in checkpoint.aliases.items() if owner in held and name not in held}
    return held | tied, set(tied)


def _destination(tensor: TensorState, box: Box, given: torch.Tensor | None) -> torch.Tensor:
    import numpy
    import torch

    dtype = getattr(torch, TORCH_NAMES[tensor.dtype])
    part = lengths_of(box)
    if given is None:
        nbytes = volume(box) * ITEM_BYTES[tensor.dtype]
        # numpy requests huge pages for large arrays; torch does not.
        memory = numpy.empty(max(nbytes, 1), numpy.uint8)
        return torch.from_numpy(memory)[:nbytes].view(dtype).view(part)
    shape = tuple(given.shape)
    if (given.dtype, shape) != (dtype, part) or given.device.type != "cpu" or not given.is_contiguous():
        what = f"{TORCH_NAMES[tensor.dtype]}{list(part)}"
        raise UsageError(
            f"cannot load into this tensor: expected a contiguous {what} on the CPU",
            name=tensor.name,
            given=f"{str(given.dtype).removeprefix('torch.')}{list(shape)} on {given.device}",
        )
    return given


def _bytes(tensor: torch.Tensor) -> Any:
    import torch

    return tensor.detach().reshape(-1).view(torch.uint8).numpy().data if tensor.numel() else bytearray()
