"""Runs the script's optimizer step hooks on complete parameters, although a rank has only parts of them.

    a hook first uses a weight, its gradient or its state ▸ all ranks exchange their requests ▸ the tensor is gathered
    the hooks of all ranks have returned ▸ each rank copies its own part back

A hook can reach any parameter through the model, and combine several, so every rank runs it on all that it uses. A rank
whose hooks have returned serves the others, so a hook may also exist or log on one rank only. Nothing is gathered for a
hook that uses no tensor. Invariant: all ranks that divide a tensor gather it in the same round.

Beyond KEPT_BYTES, a round first releases the tensors that are no longer in use. That needs all hooks to be at the same
operation: otherwise a tensor that is gathered again would mix parts from before and after a change.

A view that the script took before the step is not gathered, and only hooks on the optimizers that the script's function
returns run here. A hook that combines parameters of several stages is detected only with `model=`.
"""

import sys
import weakref
import zlib
from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, Final

import torch
from torch import nn
from torch.optim import Optimizer
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

from holdfast.proto.errors import ConfigError

from ..base.state.digest import checksum
from ..base.state.optimizer_wrappers import layers_of
from ..base.torch_compat import storage_references
from .comm.group import allgather_json
from .comm.peer import fan_out, receive_parcel, send_parcel
from .layers.optimizers import members_of
from .layers.state import Key, ModelState
from .parallel.collectives import InPass
from .parallel.owners import Hop, complete_shape
from .parameters.optimizer_views import script_hooks, with_parameters, without_script_hooks
from .parameters.placeholders import is_absent, stand_in, with_data
from .stage_norms import GradientSources

KEPT_BYTES: Final = 1 << 30
"""Gathered weights and gradients stay up to this size. Optimizer state always stays until the hooks return."""
_WEIGHT: Final = 0
_GRADIENT: Final = 1
_STATE: Final = 2
_Request = tuple[Key, int]
_WITHOUT_VALUES: Final = frozenset(
    {"shape", "ndim", "dim", "size", "numel", "requires_grad", "device", "dtype", "__len__"}
)


def count_hooked(state: ModelState) -> int:
    """Return the number of this rank's optimizers if the script has a step hook on any, and otherwise 0."""
    members = members_of(state.optimizer)
    return len(members) if any(any(script_hooks(member)) for member in members) else 0


def step_with_hooks(state: ModelState, running: InPass | None, hooked: int, *, has_stages: bool) -> None:
    """Step the optimizers. Collective, unless `running` is None because the job divides no weights.

    `hooked` is the largest count_hooked() of any rank. Raises Fenced or PeerLost.
    """
    members = members_of(state.optimizer)
    scratch: dict[object, torch.Tensor] = {}
    trains_elsewhere = not state.elsewhere or any(weight.requires_grad for weight in state.elsewhere)
    sources = GradientSources(state) if has_stages and trains_elsewhere else None
    for optimizer in members[:hooked]:
        before, after = script_hooks(optimizer)
        arguments: Any = (optimizer,), {}
        with _CompleteParameters(state, running, scratch, sources).shown():
            for hook in before:
                arguments = hook(optimizer, *arguments) or arguments
        with without_script_hooks(optimizer):
            state.step(optimizer, *arguments[0][1:], **arguments[1])
        with _CompleteParameters(state, running, scratch).shown():
            for hook in after:
                hook(optimizer, *arguments)
    for _ in range(2 * (hooked - len(members))):
        with _CompleteParameters(state, running, scratch).shown():
            pass
    for optimizer in members[hooked:]:
        state.step(optimizer)
    if scratch and not state.hooks_checked:
        _refuse_mixed_stages(state)
        state.hooks_checked = True


def _refuse_mixed_stages(state: ModelState) -> None:
    """Raise ConfigError if a NaN placeholder for another stage's tensor has reached a local weight."""
    for (_, name), parameter in state.trained.items():
        if not is_absent(parameter) and parameter.isnan().any():
            raise ConfigError(
                f"{name} is NaN after a step hook has used parameters of another pipeline stage: combine only those of "
                "one block, or use stages=1"
            )


class _CompleteParameters(TorchFunctionMode):
    """Gathers tensors at their first use, for the hooks before or after one optimizer's step."""

    def __init__(
        self,
        state: ModelState,
        running: InPass | None,
        scratch: dict[object, torch.Tensor],
        sources: GradientSources | None = None,
    ) -> None:
        """`scratch` collects the placeholders for the tensors of other stages."""
        super().__init__()
        self._state = state
        self._running = running
        self._keys = {w: first for key, w in state.weights.items() if (first := state.first(key)) in state.divisions}
        self._holders = {key: state.holder(key) for key in state.divisions}
        self._parts: dict[_Request, Any] = {}
        for key, holder in self._holders.items():
            self._parts[key, _WEIGHT] = holder.data
            self._parts[key, _GRADIENT] = holder.grad
            self._parts[key, _STATE] = {} if state.optimizer is None else dict(state.optimizer.state.get(holder, {}))
        self._gathered: dict[_Request, Any] = {}
        self._released: dict[Key, torch.Tensor | None] = {}  # this rank's part of each released gradient
        self._pinned = set(state.owners.roots)
        self._checksums: dict[_Request, torch.Tensor | None] = {}  # as gathered, if some rank has no hook
        self._in_graph: set[Key] = set()
        self._operations = 0  # a checksum of their names
        self._is_everywhere = True  # whether every rank runs a hook
        self._with_hooks: set[int] = set()
        self._elsewhere = {weight for weight in state.elsewhere if is_absent(weight)}
        self._scratch = scratch
        self._sources = sources
        run = _CompleteParameters._run  # A bound method would keep the gathered tensors alive in a cycle.
        self._uncompiled = torch.compiler.disable(run) if "torch._dynamo" in sys.modules else run

    @contextmanager
    def shown(self) -> Iterator[None]:
        """Let the script's Parameters, and the optimizers' groups and states, appear complete."""
        state = self._state
        placeholders = {weight: self._placeholder(key) for weight, key in self._keys.items()}
        with ExitStack() as stack:
            stack.enter_context(state.complete_shapes())
            stack.enter_context(with_data(placeholders | {weight: weight.data for weight in self._elsewhere}))
            views: dict[Optimizer, Any] = {}
            for optimizer in members_of(state.optimizer) if state.divisions else ():
                stack.enter_context(with_parameters(optimizer, state.originals))
                stack.enter_context(_same_groups(optimizer))
                holder = next(layer for layer in layers_of(optimizer) if "state" in vars(layer))
                stack.callback(setattr, holder, "state", holder.state)
                views[holder] = _CompleteStates(holder, self._keys, self._state_of)
                holder.state = views[holder]
            with self:
                yield
            for optimizer, view in views.items():
                if optimizer.state is not view:
                    view.replace_with(optimizer.state)
            while self._running is not None and self._round([]):
                pass
            results = {request: self._result(*request) for request in self._gathered}
        for key, gradient in self._released.items():
            self._holders[key].grad = gradient
        for (key, kind), value in results.items():
            self._keep(key, kind, value)

    def _placeholder(self, key: Key) -> torch.Tensor:
        part = self._parts[key, _WEIGHT]
        return stand_in(complete_shape(self._state.divisions[key]), part.dtype, part.device)

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return self._uncompiled(self, func, args, kwargs or {})

    def _run(self, func: Any, args: Any, kwargs: Any) -> Any:
        name = getattr(func, "__name__", "")
        if is_attribute := name in ("__get__", "__set__", "__delete__"):
            name = getattr(func.__self__, "__name__", "")
        if name not in _WITHOUT_VALUES:
            used = [leaf for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, nn.Parameter)]
            kinds = (_WEIGHT, _GRADIENT) if name in ("grad", "_grad") else (_WEIGHT,)
            keys = [self._keys[weight] for weight in used if weight in self._keys]
            if name == "backward":  # It adds to the gradients without looking them up.
                keys = sorted(self._in_graph.union(keys))
                kinds = (_WEIGHT, _GRADIENT)
            self._operations = zlib.crc32(name.encode(), self._operations)
            self._need([(key, kind) for key in keys for kind in kinds])
            # An address or a graph does not count as a reference to the storage.
            if name == "data_ptr":
                self._pinned.update(key for key, _ in self._gathered)
            elif torch.is_grad_enabled() and not is_attribute and name != "detach":
                self._pinned.update(keys)
                self._in_graph.update(keys)
            for weight in self._elsewhere.intersection(used):
                self._make_writable(weight)
                if _GRADIENT in kinds and weight.requires_grad:
                    self._give_zero_gradient(weight)
        result = func(*args, **kwargs)
        if self._sources is not None:
            self._sources.note(name, [*args, *kwargs.values()], result)
        return result

    def _make_writable(self, weight: nn.Parameter) -> None:
        """Another stage runs the hook on this weight. Here it reads as NaN, and changes to it are dropped."""
        kind = weight.shape, weight.dtype
        if kind not in self._scratch:
            self._scratch[kind] = weight.data.clone(memory_format=torch.contiguous_format)
        scratch = self._scratch[kind]
        weight.data = scratch.fill_(torch.nan) if scratch.is_floating_point() else scratch

    def _give_zero_gradient(self, weight: nn.Parameter) -> None:
        """With NaNs, a hook that drops non-finite gradients would drop every update."""
        kind = _GRADIENT, weight.shape, weight.dtype
        if kind not in self._scratch:
            self._scratch[kind] = torch.empty_like(weight.data)
        weight.grad = self._scratch[kind].zero_()

    def _state_of(self, key: Key) -> Any:
        self._need([(key, _STATE)])
        return self._gathered[key, _STATE]

    def _need(self, requests: Sequence[_Request]) -> None:
        if any(request not in self._gathered for request in requests):
            with torch._C.DisableTorchFunction(), torch.no_grad():
                self._round(requests)

    def _round(self, requests: Sequence[_Request]) -> bool:
        """Gather what any rank requests, and return whether there was a request."""
        running = self._running
        assert running is not None
        own = {"requests": requests, "operations": self._operations, "unused": self._unused(requests)}
        with running.waiting():
            reports = allgather_json(running.group, own)
        self._with_hooks = {rank for rank, row in reports.items() if row["operations"] or row["requests"]}
        rows = [reports[rank] for rank in sorted(self._with_hooks)]
        self._is_everywhere = len(rows) == len(running.group.ranks)
        if rows and all(row == rows[0] for row in rows):
            for layer, name in rows[0]["unused"]:
                self._release((layer, name))
        wanted = {((layer, name), kind) for row in rows for (layer, name), kind in row["requests"]}
        for key, kind in sorted(wanted & self._parts.keys() - self._gathered.keys()):
            value = self._gather(key, kind, running)
            self._gathered[key, kind] = value if kind == _STATE else None  # The Parameter holds the others.
            if kind == _GRADIENT:
                self._state.weights[key].grad = None if value is None else value.data
            elif kind == _WEIGHT:
                self._show(key, value)
            if kind != _STATE and not self._is_everywhere:
                self._checksums[key, kind] = None if value is None else checksum(value)
        return bool(wanted)

    def _show(self, key: Key, value: torch.Tensor) -> None:
        for weight in (weight for weight, first in self._keys.items() if first == key):
            weight.data = value

    def _unused(self, requests: Sequence[_Request]) -> list[Key]:
        """The gathered parameters that may be released before `requests` are served."""
        kept = self._pinned | {key for key, _ in requests}
        weights = [
            (key, self._state.weights[key]) for key, kind in self._gathered if kind != _STATE and key not in kept
        ]
        if not requests or sum(weight.nbytes for _, weight in weights) <= KEPT_BYTES:
            return []
        unused = sorted(key for key, weight in dict(weights).items() if not _is_referenced(weight))
        return unused if self._is_everywhere else list(filter(self._is_unchanged, unused))

    def _is_unchanged(self, key: Key) -> bool:
        """A rank without the hook would not store its part of a change, which may lie outside this rank's part."""
        pairs: list[tuple[Any, Any]] = []
        for kind in (kind for kind in (_WEIGHT, _GRADIENT) if (key, kind) in self._gathered):
            value = self._result(key, kind)
            pairs.append((self._own_part(key, value), self._parts[key, kind]))
            pairs.append((None if value is None else checksum(value), self._checksums.get((key, kind))))
        return all(new is old if new is None or old is None else new.equal(old) for new, old in pairs)

    def _release(self, key: Key) -> None:
        if (key, _WEIGHT) not in self._gathered:
            return
        weight = self._state.weights[key]
        del self._gathered[key, _WEIGHT]
        self._parts[key, _WEIGHT].copy_(self._own_part(key, weight.data))
        if (key, _GRADIENT) in self._gathered:
            del self._gathered[key, _GRADIENT]
            self._released[key] = self._parts[key, _GRADIENT] = self._own_part(key, weight.grad)
            weight.grad = None
        self._show(key, self._placeholder(key))

    def _gather(self, key: Key, kind: int, running: InPass) -> Any:
        part = self._parts[key, kind]
        if key in self._state.owners.roots:
            return self._from_owner(key, part, running)
        if kind != _STATE:
            return self._joined(key, part, running)
        divided = sorted(self._state.divided_states(f"{key[0]}.{key[1]}") & part.keys())
        return part | {name: self._joined(key, part[name], running) for name in divided}

    def _joined(self, key: Key, value: torch.Tensor | None, running: InPass) -> torch.Tensor | None:
        if value is None:
            return None
        for axis in self._state.divisions[key].values():
            hop = Hop(running)
            value = hop.join(key[0], axis, value, axis.ranks)
            hop.run()
        return value

    def _from_owner(self, key: Key, value: Any, running: InPass) -> Any:
        """Only the owner knows the structure of a state, so the value travels as the metadata of a parcel."""
        group = running.group
        with running.waiting():
            for axis, root in reversed(self._state.owners.hops(key).values()):
                for sender, receiver in fan_out(root, [rank for rank in axis.ranks if rank != root]):
                    if group.rank == sender:
                        send_parcel(group, receiver, {"value": value}, [])
                    elif group.rank == receiver:
                        value = _on(self._holders[key].device, receive_parcel(group, sender).metadata["value"])
        return value

    def _result(self, key: Key, kind: int) -> Any:
        weight = self._state.weights[key]
        return {_WEIGHT: weight.data, _GRADIENT: weight.grad, _STATE: self._gathered[key, kind]}[kind]

    def _keep(self, key: Key, kind: int, value: Any) -> None:
        """Store this rank's part of what the hooks have left."""
        state = self._state
        holder = self._holders[key]
        if not state.owners.here.get(holder, True):
            return
        if kind == _WEIGHT:
            holder.data.copy_(self._own_part(key, value))
        elif kind == _GRADIENT:
            holder.grad = self._own_part(key, value)
        elif state.optimizer is not None and (value or self._parts[key, kind]):
            divided = self._divided(key, value)
            state.optimizer.state[holder] = value | {name: self._own_part(key, value[name]) for name in divided}

    def _divided(self, key: Key, kept: Mapping[str, Any]) -> frozenset[str]:
        """Return the element-wise states of a parameter, including those that the hooks have added."""
        state = self._state
        name = f"{key[0]}.{key[1]}"
        before = state.divided_states(name)
        for added in kept.keys() - before:
            if torch.is_tensor(kept[added]):
                state.note_state(name, added, kept[added].shape)
        divided = state.divided_states(name)
        if divided != before and not all(self._with_hooks >= {*axis.ranks} for axis in state.divisions[key].values()):
            raise ConfigError(
                f"a step hook adds {min(divided - before)!r} to the optimizer's state of {key[1]} on only some of the "
                "ranks that divide it: run the hook on every rank, or keep the value in a variable"
            )
        return divided.intersection(kept)

    def _own_part(self, key: Key, value: Any) -> Any:
        if value is None or key in self._state.owners.roots:
            return value
        assert self._running is not None
        for axis in reversed(self._state.divisions[key].values()):
            value = axis.parts(value)[self._running.group.rank]
        return value.detach().clone(memory_format=torch.contiguous_format)


@contextmanager
def _same_groups(optimizer: Optimizer) -> Iterator[None]:
    """If a hook replaces the groups, as load_state_dict() does, move their contents into the original ones."""
    groups = optimizer.param_groups
    yield
    if optimizer.param_groups is not groups:
        for group, replacement in zip(groups, optimizer.param_groups, strict=True):
            group.update(replacement)
        for layer in layers_of(optimizer):
            if "param_groups" in vars(layer):
                layer.param_groups = groups


def _is_referenced(weight: nn.Parameter) -> bool:
    """Whether a hook still holds a view of the weight, its gradient, or a view of that."""
    alone = storage_references(torch.empty(1))
    if weight.grad is not None:
        gradient = weakref.ref(weight.grad)
        weight.grad = weight.grad.data  # The old object survives this only if the hook holds it.
        if (held := gradient()) is not None:
            weight.grad = held
            return True
    return any(tensor is not None and storage_references(tensor) > alone for tensor in (weight, weight.grad))


class _CompleteStates(MutableMapping[Any, Any]):
    """Takes the place of `optimizer.state` in a hook."""

    def __init__(self, optimizer: Optimizer, keys: Mapping[nn.Parameter, Key], gather: Callable[[Key], Any]) -> None:
        self._local = optimizer.state
        self._keys = keys
        self._gather = gather
        self._parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]

    def __getitem__(self, parameter: Any) -> Any:
        return self._gather(self._keys[parameter]) if parameter in self._keys else self._local[parameter]

    def __setitem__(self, parameter: Any, value: Mapping[str, Any]) -> None:
        replacement = dict(value)
        self[parameter].clear()
        self[parameter].update(replacement)

    def __delitem__(self, parameter: Any) -> None:
        if parameter in self._keys:
            self[parameter].clear()
        else:
            del self._local[parameter]

    def pop(self, parameter: Any, *default: Any) -> Any:
        """The result is a copy, because a gathered state is emptied in place."""
        found = {parameter: dict(self[parameter])} if parameter in self else {}
        if found:
            del self[parameter]
        return found.pop(parameter, *default)

    def setdefault(self, parameter: Any, default: Any = None) -> Any:
        """Indexing never raises KeyError, on which the inherited method relies."""
        if parameter not in self:
            self[parameter] = default
        return self[parameter]

    def replace_with(self, states: Mapping[Any, Any]) -> None:
        """Take the contents of a mapping that a hook has assigned to `optimizer.state`."""
        copies = {parameter: dict(state) for parameter, state in states.items()}
        self.clear()
        self.update(copies)

    def __contains__(self, parameter: object) -> bool:
        return bool(self[parameter]) if parameter in self._keys else parameter in self._local

    def get(self, parameter: Any, default: Any = None) -> Any:
        """Unlike indexing, this does not create a state."""
        return self.__getitem__(parameter) if parameter in self else default

    def __iter__(self) -> Iterator[Any]:
        return (parameter for parameter in self._parameters if parameter in self)

    def __len__(self) -> int:
        return sum(1 for _ in self)


def _on(device: torch.device, value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _on(device, item) for name, item in value.items()}
    return value.to(device) if isinstance(value, torch.Tensor) else value
