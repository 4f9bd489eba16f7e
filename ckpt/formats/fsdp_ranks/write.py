"""Writes each rank's state dicts for FSDP2 on a mesh with one axis, to be loaded with load_state_dict().

A pickled DTensor contains its device mesh, which must equal the loading job's. Its device type, its axis name and the
attributes of its torch release are therefore the source's.
"""

import json
import struct
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final

from ...dtypes import TORCH_NAMES
from ...universal.accounting import FRAMEWORK, framework_of
from ...universal.disk import Disk
from ...universal.errors import UsageError
from ...universal.geometry import lengths_of, row_major, share
from ...universal.model import TensorState
from ...universal.read import Reader
from ...universal.write.output import Folder
from ..configs import MODEL_CONFIG
from ..frameworks.optimizers import state_dicts
from ..pickles.inert import Global
from ..pickles.pickling import Construct, size
from ..streams import copy_files, stream
from ..torch_files.objects import from_json, tensor_of
from ..torch_files.read import WRAPPER
from ..torch_files.state_dict import model_of
from ..torch_files.write import Tensor, write_torch
from .read import COMPANIONS, CONFIG, EXTRA, FILE, FORMAT, SCHEDULER

_DTENSOR: Final = Global("torch.distributed.tensor", "DTensor")
_SPEC: Final = "torch.distributed.tensor._dtensor_spec"
_LAYOUT: Final = "torch.distributed._mesh_layout"


def write(reader: Reader, target: Path, *, dp: int | None = None, axis: str = "", disk: Disk | None = None) -> None:
    """Write files for `dp` ranks, by default as many as the source had. `axis` is the name of the mesh's axis."""
    checkpoint = reader.checkpoint
    facts = {"axis": "fsdp", **checkpoint.topic(FRAMEWORK), **({"axis": axis} if axis else {})}
    if framework_of(checkpoint) != FORMAT or "form" not in facts:
        raise UsageError(
            "per-rank files contain a device mesh, which only a source with per-rank DTensors records",
            next="use --to fsdp2 or --to hf",
        )
    world = int(checkpoint.topic("source").get("mesh", {}).get("dp", 1)) if dp is None else dp
    if world < 1:
        raise UsageError("dp must be at least 1", dp=dp)
    extras = from_json(checkpoint.topic("client").get(EXTRA) or [{}], reader, data_objects=True)
    scheduler = from_json(checkpoint.metadata.get("scheduler"), reader, data_objects=True)
    absent = checkpoint.topic("source").get("absent", ())
    with Folder(target, disk=disk) as folder:
        for rank in range(world):
            shard = partial(_shard, mesh=_mesh(facts, rank, world), rank=rank, world=world)
            extra = {**({} if SCHEDULER in absent else {SCHEDULER: scheduler}), **extras[rank % len(extras)]}
            extra |= {key: value for key, value in (("rank", rank), ("world_size", world)) if key in extra}
            files = {"model": model_of(reader, make=shard), **({} if EXTRA in absent else {EXTRA: extra})}
            if optimizers := state_dicts(reader, make=shard):
                files["optim"] = optimizers[0]
            for kind, value in files.items():
                write_torch(folder.path / FILE.format(kind, world, rank), value, disk=folder.disk)
        if CONFIG not in absent:
            folder.text(CONFIG, json.dumps({"FSDP_version": 2, "world_size": world}, indent=4))
        if config := checkpoint.topic("model_config"):
            inside = "" if checkpoint.topic("source").get("config_beside") else COMPANIONS
            folder.folder(inside)
            folder.text(inside + MODEL_CONFIG, json.dumps(config, indent=2) + "\n")
        copy_files(reader, folder, renamed={name: COMPANIONS + name for name in facts.get("companions", ())})


def _mesh(facts: Mapping[str, Any], rank: int, world: int) -> Construct:
    """Describe a DeviceMesh by its attributes, because its constructor needs a process group."""
    ranks = Tensor("I32", (world,), lambda: (struct.pack(f"<{world}i", *range(world)),))
    named = {"device_type": str(facts["device"]), "mesh_dim_names": (str(facts["axis"]),) if facts["axis"] else None}
    state: dict[str, Any] = {"_thread_id": None, "_dim_group_names": ["0"], "_coordinate_on_dim": (rank,)}
    if facts["form"] == "tensor":
        state |= {**named, "mesh": ranks, "_flatten_mesh_list": tuple(range(world))}
    else:
        layout: dict[str, Any] = {"shape": (world,), "stride": (1,)}
        if facts["form"] == "axes":
            flat = layout if world > 1 else {"shape": (), "stride": ()}
            layout = {"axes": (Construct(Global(_LAYOUT, "_FlatLayout"), (), flat, new=True),)}
        state |= {f"_{key}": value for key, value in named.items()}
        state |= {"_layout": Construct(Global(_LAYOUT, "_MeshLayout"), (), layout, new=True), "_rank_map": ranks}
        state |= {"_flatten_rank_map": tuple(range(world)), "_root_mesh": None, "_flatten_mapping": {}, "_rank": rank}
        state["_preserve_rank_order"] = False  # Newer releases compare and hash it, and older ones ignore it.
    return Construct(Global("torch.distributed.device_mesh", "DeviceMesh"), (), state, new=True)


def _shard(reader: Reader, tensor: TensorState, *, mesh: Construct, rank: int, world: int) -> Tensor | Construct:
    """Return a rank's DTensor of a parameter or its state. Buffers and scalars stay complete."""
    if tensor.state == "buffer" or not tensor.shape:
        return tensor_of(reader, tensor)
    if reader.checkpoint.states.get((tensor.name, "weight"), tensor).shape != tensor.shape:
        raise UsageError("a factored optimizer state cannot be sharded again", name=tensor.name, state=tensor.state)
    box = share(tensor.shape, 0, rank, world)
    strides = row_major(tensor.shape)
    start, stop = (row * strides[0] for row in box[0])
    local = Tensor(tensor.dtype, lengths_of(box), partial(stream, reader, *tensor.key, start, stop))
    dtype = Global("torch", TORCH_NAMES[tensor.dtype])
    placement = Construct(Global("torch.distributed.tensor.placement_types", "Shard"), (0,))
    meta = Construct(Global(_SPEC, "TensorMeta"), (size(tensor.shape), strides, dtype))
    spec = Construct(Global(_SPEC, "DTensorSpec"), (mesh, (placement,), meta))
    layout = Construct(Global("torch.serialization", "_get_layout"), ("torch.strided",))
    wrapper = (_DTENSOR, dtype, tensor.shape, strides, 0, layout, Construct(Global("torch", "device"), ("cpu",)), False)
    state = (None, {"_local_tensor": local, "_spec": spec})
    return Construct(Global("torch._tensor", "_rebuild_from_type_v2"), (WRAPPER, _DTENSOR, wrapper, state))
