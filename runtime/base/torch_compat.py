"""The places where the runtime patches torch, or changes torch's private state.

    DistributedDataParallel   fixing its gradient buckets; repeating its initial broadcast
    DataLoader                choosing the workers' base seed; replacing its iterator; the dataset that a worker reports
    process groups            creating a group of ours in place of torch's, and torch's own inside it; their timeouts
    the flight recorder       reading it
    tensors and modules       the stack of torch function modes; version counters; a module's parameter table

Each patch has a test that fails if torch changes what it relies on (compat/patch_table.py). The names are listed in
compat/torch_table.py, and are checked before their feature starts. The callers decide when to apply a patch; importing
this module changes nothing.
"""

import inspect
import json
import os
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import cache, partial, wraps
from types import SimpleNamespace
from typing import Any

import torch
import torch.utils.checkpoint
from torch.autograd.graph import saved_tensors_hooks
from torch.distributed import BuiltinCommHookType, HashStore, PrefixStore, Store, distributed_c10d
from torch.nn.parallel import DistributedDataParallel
from torch.overrides import TorchFunctionMode
from torch.utils.data import DataLoader, get_worker_info

from holdfast.proto.errors import ConfigError

from .compat.torch_table import TORCH

# ---- DistributedDataParallel --------------------------------------------------------------------------------


def has_buckets(ddp: Any) -> bool:
    """Whether DDP reduces in buckets. It does not with the Python reducer, or if it delays all gradients."""
    return not (ddp._delay_all_reduce_all_params or ddp._use_python_reducer)


def comm_hook_states(ddp: Any) -> list[Any]:
    """The state object of each registered communication hook."""
    return [state for _, state in ddp._comm_hooks]


def has_fused_optimizer(ddp: Any) -> bool:
    """Whether a communication hook runs the optimizer, as after _register_fused_optim()."""
    names = (getattr(hook, "__qualname__", "") for hook, _ in ddp._comm_hooks)
    return any("hook_then_optimizer" in name for name in names)


def broadcast_as_ddp(ddp: Any, tensors: list[torch.Tensor]) -> None:
    """Overwrite `tensors` with rank 0's, as DDP's constructor does with the parameters. Collective."""
    for tensor in tensors:
        received = tensor.clone(memory_format=torch.contiguous_format)
        torch.distributed.broadcast(received, group=ddp.process_group, group_src=0)
        tensor.copy_(received)  # A collective itself does not count as a write.


class _NoRebuild:
    """A reducer that never rebuilds its buckets."""

    def __init__(self, reducer: Any) -> None:
        self._reducer = reducer

    def __getattr__(self, name: str) -> Any:
        return getattr(self._reducer, name)

    def _rebuild_buckets(self) -> bool:
        return False


def freeze_buckets(ddp: Any) -> None:
    """Stop DDP from rebuilding its buckets.

    torch's C++ code accepts only the real reducer, so it is swapped out only for the duration of `_pre_forward`.
    """
    if getattr(ddp._pre_forward, "freezes_buckets", False):
        return
    reducer, begin = ddp.reducer, ddp._pre_forward

    def before_forward(*inputs: Any, **named: Any) -> Any:
        ddp.reducer = _NoRebuild(reducer)
        try:
            return begin(*inputs, **named)
        finally:
            ddp.reducer = reducer

    vars(before_forward)["freezes_buckets"] = True
    ddp._pre_forward = before_forward


def rebuild_buckets(ddp: Any) -> None:
    """Give DDP its final buckets, with the parameters in reverse order, before it next reduces. Collective."""
    if not (ddp.static_graph and ddp._static_graph_delay_allreduce_enqueued):
        _replace_reducer(ddp)
        return

    # A new reducer has to record the static graph again, which torch cannot do under no_sync().
    def before_forward(*inputs: Any, **named: Any) -> Any:
        if torch.is_grad_enabled() and ddp.require_backward_grad_sync:
            del ddp._pre_forward
            _replace_reducer(ddp)
        return DistributedDataParallel._pre_forward(ddp, *inputs, **named)

    ddp._pre_forward = torch.compiler.disable(before_forward)


def _replace_reducer(ddp: Any) -> None:
    """A reducer can be forced to rebuild only in the order of its parameter list, so a new one gets it reversed."""
    logged = ddp._get_ddp_logging_data()
    # Listing the parameters also lists the buffers again, but DDP must keep broadcasting the same ones.
    buffers = ddp.modules_buffers, ddp.named_module_buffers
    with _original_requires_grad(ddp):
        parameters, sparse = (values[::-1] for values in ddp._build_params_for_reducer())
        name_of = {parameter: name for name, parameter in ddp.module.named_parameters()}
        names = {index: name_of[parameter] for index, parameter in enumerate(parameters)}  # for torch's errors
        ddp._remove_autograd_hooks()
        ddp.reducer = ddp.logger = None  # Free the old buckets before the new ones are allocated.
        ddp._ddp_init_helper(parameters, sparse, names, ddp.static_graph)
    ddp.modules_buffers, ddp.named_module_buffers = buffers
    _copy_settings(ddp, parameters, logged.get("comm_hook", ""))
    ddp.reducer._push_all_rebuilt_params()
    ddp._has_rebuilt_buckets = ddp.reducer._rebuild_buckets()


@contextmanager
def _original_requires_grad(ddp: Any) -> Iterator[None]:
    """Set requires_grad as it was when the model was wrapped, because that decides which gradients DDP reduces."""
    parameters = list(ddp.module.parameters())
    flags = [parameter.requires_grad for parameter in parameters]
    reduced = _reduced_parameters(ddp)
    for parameter in parameters:
        parameter.requires_grad_(parameter in reduced)
    try:
        yield
    finally:
        for parameter, flag in zip(parameters, flags, strict=True):
            parameter.requires_grad_(flag)


def _reduced_parameters(ddp: Any) -> set[torch.Tensor]:
    """The parameters whose gradients the current reducer reduces."""
    count = len(ddp.reducer.get_backward_stats())  # One entry per parameter.
    if count == len(everything := set(ddp.module.parameters())):
        return everything
    with suppress(RuntimeError):  # torch cannot list the buckets if one of them is sparse.
        return {one for bucket in ddp.reducer._get_zeros_like_grad_buckets() for one in bucket.parameters()}
    trainable = set(ddp._build_params_for_reducer()[0])
    if count != len(trainable):
        raise ConfigError(
            "cannot fix the gradient buckets of a model with sparse gradients: requires_grad changed between "
            "DistributedDataParallel(model) and protect(); change it before the former or after the latter"
        )
    return trainable


def _copy_settings(ddp: Any, parameters: list[torch.Tensor], hook_name: str) -> None:
    """Repeat on the new reducer what DDP had configured on the old one after constructing it."""
    if ddp.static_graph:
        ddp._static_graph_delay_allreduce_enqueued = False
        ddp.reducer._set_static_graph()
    hooks, ddp._comm_hooks = ddp._comm_hooks, []
    for hook, state in hooks:
        ddp.register_comm_hook(state, hook)
    for builtin in BuiltinCommHookType.__members__.values():
        if hook_name == str(builtin):
            ddp._register_builtin_comm_hook(builtin)
    if ddp.mixed_precision is not None:
        ddp.reducer._set_mixed_precision_param_dtype(ddp.mixed_precision.param_dtype)
    if any(hasattr(one, "_in_backward_optimizers") for one in parameters):
        ddp.reducer._set_optimizer_in_backward()


# ---- an interrupted step ------------------------------------------------------------------------------------


def reshard_fsdp1(wrapper: Any) -> None:
    """Make the parameters of an FSDP1 wrapper its local shards again, if a forward pass has left them unsharded."""
    from torch.distributed.fsdp._runtime_utils import _reshard

    handle = wrapper._handle
    shard = getattr(handle.flat_param, "_local_shard", None) if handle else None  # The first forward pass sets it.
    if shard is not None and shard.data_ptr() != handle.flat_param.data_ptr():
        _reshard(wrapper, handle, handle.uses_sharded_strategy)


def scale_writes(scaler: Any) -> int | None:
    """A number that changes with each update() of a GradScaler, and is read without waiting for its device."""
    return None if scaler._scale is None else int(scaler._scale._version)


# ---- DataLoader ---------------------------------------------------------------------------------------------


def hook_base_seed(
    seed_for: Callable[[DataLoader[Any]], int | None], on_start: Callable[[DataLoader[Any], Any], None]
) -> None:
    """Patch the constructor of every DataLoader iterator in this process, permanently.

    Args:
        seed_for: Returns the base seed of a loader's new iterator, which then draws nothing; or None to let torch draw.
        on_start: Called with the loader and the iterator once that has its `_base_seed`, before any worker starts.
    """
    base: Any = torch.utils.data.dataloader._BaseDataLoaderIter
    original = base.__init__

    @wraps(original)  # The check of private names reads the original code.
    def patched(iterator: Any, loader: DataLoader[Any]) -> None:
        if (seed := seed_for(loader)) is None:
            original(iterator, loader)
        else:
            given, loader.generator = loader.generator, torch.Generator()
            try:
                original(iterator, loader)
            finally:
                loader.generator = given
            iterator._base_seed = seed
        on_start(loader, iterator)

    base.__init__ = patched


def hook_loader_creation(on_create: Callable[[DataLoader[Any]], None]) -> None:
    """Patch DataLoader's constructor, permanently, to call `on_create` with each new loader in this process."""
    loaders: Any = DataLoader
    original = loaders.__init__

    @wraps(original)  # Lightning reads the signature to make copies of a loader.
    def patched(loader: DataLoader[Any], *arguments: Any, **named: Any) -> None:
        original(loader, *arguments, **named)
        on_create(loader)

    loaders.__init__ = patched


@contextmanager
def iterator_replaced(loader: DataLoader[Any], make: Callable[[], Iterator[Any]]) -> Iterator[None]:
    """Make `iter(loader)` return `make()` inside this context. Running persistent workers are left untouched."""
    running, loader._iterator = loader._iterator, None
    vars(loader)["_get_iterator"] = make
    try:
        yield
    finally:
        del vars(loader)["_get_iterator"]
        loader._iterator = running


@contextmanager
def batches_replaced(
    loader: DataLoader[Any], dataset: Any, collate: Any, receive: Callable[[Callable[[], Any]], Any], *, untimed: int
) -> Iterator[None]:
    """Make the iterators that `loader` creates inside this context read another iterable dataset, without batching.

    Args:
        loader: A DataLoader over an iterable dataset.
        dataset: Replaces the loader's dataset.
        collate: Replaces its collate_fn.
        receive: Gets a function that returns the next item, and returns what the iterator yields.
        untimed: The loader's timeout does not apply to this many batches.
    """

    def adapt(iterator: Any) -> None:
        reference = weakref.ref(iterator)  # A cycle would keep the workers alive.

        def next_item() -> Any:
            living: Any = reference()
            living._timeout = 0 if living._num_yielded < untimed else timeout
            return type(living)._next_data(living)

        iterator._dataset = dataset
        iterator._auto_collation = False
        iterator._collate_fn = collate
        iterator._next_data = lambda: receive(next_item)

    timeout = loader.timeout
    adapters = _iterator_adapters()
    adapters[id(loader)] = adapt
    try:
        yield
    finally:
        del adapters[id(loader)]


@cache
def _iterator_adapters() -> dict[int, Callable[[Any], None]]:
    adapters: dict[int, Callable[[Any], None]] = {}
    hook_base_seed(lambda _: None, lambda loader, iterator: adapters.get(id(loader), lambda _: None)(iterator))
    return adapters


def fetcher_of(dataset: Any, collate: Callable[[Any], Any], *, batched: bool, drop_last: bool) -> Callable[[Any], Any]:
    """The function with which torch's loader reads a map-style dataset, or what a library has put in its place."""
    kinds: Any = torch.utils.data.dataloader._DatasetKind
    fetch: Callable[[Any], Any] = kinds.create_fetcher(kinds.Map, dataset, not batched, collate, drop_last).fetch
    return fetch


def observe_fetches(iterator: Any, observer: Callable[[Callable[[Any], Any], Any], Any]) -> None:
    """Make a new iterator without workers call `observer(fetch, indices)` for each batch."""
    reference = weakref.ref(iterator)

    def first_batch() -> Any:  # The fetcher does not exist earlier.
        living: Any = reference()
        del living._next_data
        if (fetcher := getattr(living, "_dataset_fetcher", None)) is not None:
            living._dataset_fetcher = SimpleNamespace(fetch=partial(observer, fetcher.fetch))
        return living._next_data()

    iterator._next_data = first_batch


def drop_persistent_workers(loader: DataLoader[Any]) -> None:
    """Make the next `iter(loader)` start new workers."""
    loader._iterator = None


def set_worker_dataset(dataset: Any) -> None:
    """Set `get_worker_info().dataset` in this worker process. torch makes that attribute read-only."""
    object.__setattr__(get_worker_info(), "dataset", dataset)


# ---- tensors and modules ------------------------------------------------------------------------------------


def set_outermost_mode(kind: type[TorchFunctionMode], *, on: bool) -> None:
    """Remove all torch function modes of class `kind`; with `on`, add one that outlives the open `with` blocks.

    The new mode goes below the modes of those blocks, but above the default device, which torch requires to be first.
    """
    overrides: Any = torch.overrides
    before = overrides._get_current_function_mode_stack()
    modes = [mode for mode in before if not isinstance(mode, kind)]
    if on:
        default = getattr(torch._GLOBAL_DEVICE_CONTEXT, "device_context", None)
        modes.insert(int(default in modes[:1]), kind())
    # The base class only pops and pushes. A mode's own methods may do more.
    for mode in reversed(before):
        TorchFunctionMode.__exit__(mode, None, None, None)
    for mode in modes:
        TorchFunctionMode.__enter__(mode)


def versions_preserved(tensors: Iterable[torch.Tensor]) -> AbstractContextManager[None]:
    """A context in which writes to `tensors` leave their version counters unchanged."""
    return torch.autograd.grad_mode._unsafe_preserve_version_counter(tuple(tensors))


def storage_references(tensor: torch.Tensor) -> int:
    """The reference count of the tensor's storage."""
    return int(torch._C._storage_Use_Count(tensor.untyped_storage()._cdata))


def checkpoint_region() -> object | None:
    """Identify the innermost non-reentrant torch.utils.checkpoint call around the caller; None if there is none."""
    hooks = torch._C._autograd._top_saved_tensors_default_hooks(False)
    return hooks[0] if hooks and getattr(hooks[0], "__qualname__", "").startswith("_checkpoint_hook") else None


class _LastingHandles(dict[Any, Any]):
    """Ignores the None by which a checkpoint marks a recomputed tensor as read."""

    def __setitem__(self, key: Any, handle: Any) -> None:
        if handle is not None:
            super().__setitem__(key, handle)


def allow_second_read(saved: Any) -> None:
    """Let a hook read a node's saved tensor before the node does, which an activation checkpoint would refuse."""
    if isinstance(holder := saved.data, torch.utils.checkpoint._Holder):
        holder.handles = _LastingHandles(holder.handles)


def saving_through(pack: Callable[[torch.Tensor], Any], unpack: Callable[[Any], torch.Tensor]) -> saved_tensors_hooks:
    """Holdfast's own hooks. From 2.16 on, a selective checkpoint raises inside hooks that it takes for the user's."""
    marked = partial(pack)
    vars(marked).update(_checkpoint_internal=True, _user_hooks=None)
    return saved_tensors_hooks(marked, unpack)


def module_of(tensors: Iterable[torch.Tensor]) -> torch.nn.Module:
    """A module whose parameters "0", "1", ... are these very tensors, even those that are not nn.Parameter."""
    module = torch.nn.Module()
    vars(module)["_parameters"].update({str(number): one for number, one in enumerate(tensors)})
    return module


# ---- process groups -----------------------------------------------------------------------------------------

_c10d: Any = distributed_c10d
_OUTER_BACKEND = "holdfast"
_LONE_STORE_TIMEOUT = timedelta(seconds=1)


@dataclass(frozen=True, slots=True)
class GroupRequest:
    """A process group that the script is creating, and of which this rank is a member."""

    rank: int
    size: int
    name: str
    backends: dict[str, str]
    """Device type -> name of its backend."""
    store: Store
    create: Callable[[Store], Any]
    """Creates torch's group with the script's options, without registering it. Collective, and repeatable."""


def intercept_process_groups(make: Callable[[GroupRequest], Any], is_alone: Callable[[], bool]) -> None:
    """Have init_process_group() and new_group() return what `make` returns, under the script's backend name.

    While `is_alone()`, init_process_group() contacts no store.
    """
    helper, rendezvous = _c10d._new_process_group_helper, _c10d.rendezvous
    signature = inspect.signature(helper)

    def lone_rendezvous(url: str, rank: int = -1, world_size: int = -1, **named: Any) -> Iterator[Any]:
        if not is_alone():
            yield from rendezvous(url, rank, world_size, **named)
            return
        rank = rank if rank >= 0 else int(os.environ["RANK"])
        yield HashStore(), rank, world_size if world_size > 0 else int(os.environ["WORLD_SIZE"])

    def new_group(*arguments: Any, **named: Any) -> Any:
        asked = signature.bind(*arguments, **named).arguments
        config = _c10d.BackendConfig(asked["backend"])

        current: list[Any] = []

        def create(store: Store) -> Any:
            if current:
                _stop_recording(current.pop())
            inner, _ = helper(**asked | {"store": store, "group_name": f"{asked['group_name']}-inner", "pg_tag": None})
            _unregister(inner)
            current.append(inner)
            return inner

        backends = {str(device): str(name) for device, name in config.get_device_backend_map().items()}
        request = GroupRequest(
            asked["group_rank"], asked["group_size"], asked["group_name"], backends, asked["store"], create
        )
        # The outer group is bound to no device, so that torch never splits a new communicator off its inner one.
        outer = {"backend": _OUTER_BACKEND, "backend_options": lambda: make(request), "device_id": None}
        group, store = helper(**asked | outer)
        if store is not None:
            _c10d._world.pg_map[group] = (asked["backend"], store)
            _c10d._world.pg_backend_config[group] = str(config)
            if is_alone():  # no other rank will ever set a key
                store.set_timeout(_LONE_STORE_TIMEOUT)
        return group, store

    # inductor extends NCCL's timeouts after each cache hit, and a group that is not connected has no backend.
    extend = _c10d._add_ephemeral_timeout_for_all_pgs
    _c10d._add_ephemeral_timeout_for_all_pgs = lambda timeout: None if is_alone() else extend(timeout)
    _c10d.Backend.register_backend(_OUTER_BACKEND, lambda _, create: create(), extended_api=True, devices=["cpu"])
    _c10d._new_process_group_helper, _c10d.rendezvous = new_group, lone_rendezvous


def process_groups() -> list[Any]:
    """The process groups that torch knows."""
    return list(_c10d._world.pg_map)


def group_timeouts() -> Iterator[timedelta]:
    """The timeout of each process group."""
    for group in process_groups():
        for device in group._device_types:
            with suppress(AttributeError, RuntimeError):  # The backend has no options, or the group is not connected.
                yield group._get_backend(device).options._timeout


def _unregister(group: Any) -> None:
    """Remove an untagged group from torch's tables, without closing it as destroy_process_group() would."""
    world = _c10d._world
    del world.pg_map[group], world.pg_backend_config[group]
    del world.tags_to_pg[world.pg_to_tag.pop(group)]
    world.tags_to_pg[""].remove(group)
    _c10d._unregister_process_group(world.pg_names.pop(group))


def _stop_recording(group: Any) -> None:
    """Remove the flight recorder's hook from a group that is being replaced, because it keeps the group alive."""
    if hasattr(_c10d, "_remove_flight_recorder_hook"):
        _c10d._remove_flight_recorder_hook(group)
    elif hasattr(_c10d._world, "pg_flight_recorder_hooks"):
        _c10d._world.pg_flight_recorder_hooks.pop(group, None)


def keep_batches_coalesced(inner_of: Callable[[Any], Any]) -> None:
    """Have batch_isend_irecv() coalesce on the group that `inner_of` returns for the script's, unless that is None.

    Before 2.14, torch coalesces only on groups of exactly its own class. Without that, NCCL deadlocks if two ranks both
    send first.
    """
    if TORCH.at_least("2.14"):
        return
    original = _c10d.batch_isend_irecv

    @wraps(original)
    def batch_isend_irecv(p2p_op_list: list[Any]) -> Any:
        first = p2p_op_list[0] if isinstance(p2p_op_list, list) and p2p_op_list else None
        if not isinstance(first, torch.distributed.P2POp):
            return original(p2p_op_list)  # It raises torch's own error.
        inner = inner_of(first.group)
        device = first.tensor.device
        if inner is None or not inner._get_backend(device).supports_coalescing:
            return original(p2p_op_list)
        _c10d._check_p2p_op_list(p2p_op_list)
        inner._start_coalescing(device)
        try:
            for operation in p2p_op_list:  # In a pre-release of 2.14, the original might coalesce them again.
                peer = {"group_dst" if operation.op is _c10d.isend else "group_src": operation.group_peer}
                operation.op(operation.tensor, group=operation.group, tag=operation.tag, **peer)
        finally:
            work = inner._end_coalescing(device)
        return [work] if work else []

    vars(torch.distributed)["batch_isend_irecv"] = _c10d.batch_isend_irecv = batch_isend_irecv


def is_registered(group: Any) -> bool:
    """Whether the script has not destroyed this group."""
    return group in _c10d._world.pg_map


def world_store() -> Store:
    """The store of the default group, with the group's prefix."""
    store: Store = _c10d._world.pg_map[_c10d.group.WORLD][1]
    return store


def replace_store(group: Any, store: Store) -> None:
    """Set the store through which groups are created later, if this is the default group."""
    backend, _ = _c10d._world.pg_map[group]
    _c10d._world.pg_map[group] = (backend, PrefixStore(f"{group.group_name}/", store))


def replace_sent_objects(call: Mapping[str, Any], sent: torch.Tensor, data: torch.Tensor) -> bool:
    """Give the source of a broadcast_object_list() the objects in `data`, which only the other ranks decode.

    `call` holds that function's variables. Returns False, and does nothing, unless `sent` is the source's objects.
    """
    if "tensor_list" not in call or call.get("object_tensor") is not sent:
        return False
    parts = data.split(call["object_sizes_tensor"].tolist())
    for index, (own, part) in enumerate(zip(call["tensor_list"], parts, strict=True)):
        if not torch.equal(own.cpu(), part):
            call["object_list"][index] = _c10d._tensor_to_object(part, len(part), call["group"])
    return True


def completed_work(result: list[torch.Tensor]) -> Any:
    """The work of an operation that has already completed."""
    future: Any = torch.futures.Future()
    future.set_result(result)
    return torch._C._distributed_c10d._create_work_from_future(future)


# ---- the flight recorder ------------------------------------------------------------------------------------


def flight_records(*, entries: bool) -> list[dict[str, Any]]:
    """The dump of each of torch's flight recorders. Without `entries`, only the process groups' counters."""
    c10d: Any = torch._C._distributed_c10d
    dumps = []
    if hasattr(c10d, "_dump_fr_trace_json"):  # The stubs of 2.9 lack it.
        dumps.append(c10d._dump_fr_trace_json(entries, False))
        with suppress(TypeError):  # From 2.16 on, the newer NCCL backends have a recorder each, which has a name.
            dumps += [c10d._dump_fr_trace_json(entries, False, name) for name in ("nccl", "nccl2", "nccl-lazy")]
    if hasattr(c10d, "_dump_nccl_trace_json"):  # only in builds with NCCL
        dumps.append(c10d._dump_nccl_trace_json(entries, False))
    return [json.loads(dump) for dump in dumps]
