"""A view of a checkpoint through a mapping. Names, shapes and values are transformed on read, without a copy.

    names ─▶ one rule each ─▶ sets (rule, bindings) ─▶ the operation, for every state of a set ─▶ new tensors
                                                       steps, groups and ties follow their parameters

Resolving a mapping reads only headers. Renamed tensors are read directly, and all others through nodes. Up to
CACHE_BYTES of source blocks are cached, because permuted reads revisit them. A transposed tensor that exceeds the cache
is read again for each output block, which is correct but slow. A violation of these invariants raises MappingError:

* no two output tensors have the same name, and tied parameters stay tied unless the rule is lossy;
* joined parameters have the same step and equal hyperparameters, unless the rule is lossy, in which case those of the
  first parameter are used.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

from ..accounting import is_private, is_unnamed
from ..errors import MappingError
from ..model import Checkpoint, ParamGroup, Region, TensorState
from ..read import Reader
from ..view import View
from .expression import evaluate
from .language import MappingFile, Rule, load_layout
from .matching import Set, mapped_names, match, variables
from .nodes import Blocks, Leaf, Node, Same, fill
from .operations import JOIN, PLAIN, SPLIT, Context, MappedTensor, Op, apply

Key = tuple[str, str]
CACHE_BYTES: Final = 256 << 20


class Mapped(View):
    """A reader that presents a checkpoint with the names and shapes of another layout.

    Args:
        reader: The source checkpoint. It is closed when this view is closed.
        layout: The mapping to apply.
        given: Values of the mapping's variables, which override their definitions in the file.
        reverse: Apply the inverse of the mapping.
        cache: The maximum size of the source block cache in bytes.

    Attributes:
        losses: One line for each thing that a lossy rule may lose.
        memory: The most bytes that the cache will use.

    Raises:
        MappingError: The mapping does not fit the checkpoint.
    """

    def __init__(
        self,
        reader: Reader,
        layout: MappingFile,
        given: Mapping[str, int],
        *,
        reverse: bool = False,
        cache: int = CACHE_BYTES,
    ) -> None:
        if reverse and layout.stacked and is_stacked(reader.checkpoint, load_layout(layout.stacked)):
            reader = Mapped(reader, load_layout(layout.stacked), {}, reverse=True, cache=cache)
        for later in map(load_layout, layout.later if reverse else ()):
            if _was_applied(reader.checkpoint, later):
                values = {name: value for name, value in given.items() if name in later.variables}
                reader = Mapped(reader, later, values, reverse=True, cache=cache)
        layout = layout.inverted() if reverse else layout
        resolver = _Resolver(reader, Blocks(reader, cache), variables(layout, reader.checkpoint, given))
        super().__init__(resolver.resolve(layout), [reader])
        self.losses: Final = tuple(dict.fromkeys(resolver.losses))
        self.memory: Final = min(cache, reader.checkpoint.nbytes)
        self._nodes = resolver.nodes

    def fill(self, tensor: TensorState, region: Region, out: memoryview) -> None:
        fill(self._nodes[tensor.key], tensor, region, out)


def _was_applied(checkpoint: Checkpoint, layout: MappingFile) -> bool:
    """Whether the checkpoint has the outputs of every rule that is not optional."""
    names = mapped_names(checkpoint)
    outputs = [side for rule in layout.rules if not rule.optional for side in rule.targets]
    return all(any(side.match(name) is not None for name in names) for side in outputs)


def is_stacked(checkpoint: Checkpoint, layout: MappingFile) -> bool:
    """Whether a stacking mapping was applied: its outputs exist and its numbered inputs do not."""
    names = mapped_names(checkpoint)
    taken = [
        (rule, found) for rule in layout.rules for side in rule.sources for name in names if (found := side.match(name))
    ]
    made = any(side.match(name) for rule in layout.rules for side in rule.targets for name in names)
    return made and not any(found.get(rule.over, "").isdigit() for rule, found in taken)


# ---- resolving -------------------------------------------------------------------------------------------------


class _Resolver:
    def __init__(self, reader: Reader, blocks: Blocks, values: Mapping[str, int]) -> None:
        self._checkpoint, self._reader, self._blocks, self._values = reader.checkpoint, reader, blocks, values
        self.nodes: dict[Key, Node] = {}
        self.losses: list[str] = []
        self._made: dict[Key, TensorState] = {}
        self._made_by: dict[str, str] = {}
        self._aliases: dict[str, str] = {}
        self._outputs_of: dict[str, tuple[str, ...]] = {}
        """Maps each source name to its output names."""
        self._of: dict[str, dict[str, TensorState]] = {}
        for tensor in self._checkpoint.states.values():
            if is_private(tensor) or is_unnamed(tensor.name):  # not a parameter, so it keeps its name
                self._emit(tensor.name, tensor, self._leaf(tensor), "")
            else:
                self._of.setdefault(tensor.name, {})[tensor.state] = tensor

    def resolve(self, layout: MappingFile) -> Checkpoint:
        """Return the checkpoint with the layout's names and shapes."""
        checkpoint = self._checkpoint
        sets, kept = match(layout, checkpoint)
        alias_sets, ties = [], []
        for found in sets:
            if found.rule.op.kind == "tie":
                ties.append(found)
            elif all(name in checkpoint.aliases for name in found.names):
                alias_sets.append(found)
            else:
                self.set(found)
        for name in kept:
            self.keep(name, sets)
        for found in alias_sets:
            self.map_aliases(found, sets)
        for found in ties:
            self.tie(found)
        groups, steps = self._optimizer({name: found.rule for found in sets for name in found.names})
        made = replace(checkpoint, states=self._made, aliases=self._aliases, groups=groups, steps=steps)
        return replace(made, files={}, own_files={}, home=None, format=f"{checkpoint.format} as {layout.name}")

    def _optimizer(self, rules: Mapping[str, Rule]) -> tuple[tuple[ParamGroup, ...], dict[str, int | float]]:
        """Return the groups and steps under the new names. `rules` maps each source name to its rule."""

        def refuse(message: str, name: str, target: str, one: float, other: float) -> None:
            rule = rules.get(name)
            if rule is None or not rule.lossy:
                raise MappingError(message, rule=rule.label if rule else "", tensor=target, one=one, other=other)

        checkpoint = self._checkpoint
        steps = {name: step for name, step in checkpoint.steps.items() if is_unnamed(name)}
        for name, step in checkpoint.steps.items():
            for target in self._outputs_of.get(name, ()):
                if steps.setdefault(target, step) != step:
                    refuse("cannot join parameters that are at different steps", name, target, steps[target], step)
        placed: dict[str, int] = {}
        groups: list[ParamGroup] = []
        for group in checkpoint.groups:
            members: dict[str, None] = {}
            for name in group.params:
                for target in self._outputs_of.get(checkpoint.aliases.get(name, name), ()):
                    at = placed.setdefault(target, group.index)
                    if at == group.index:
                        members[target] = None
                    elif checkpoint.groups[at].hyper != group.hyper:
                        refuse(
                            "cannot join parameters of groups with different hyperparameters",
                            name,
                            target,
                            at,
                            group.index,
                        )
            groups.append(ParamGroup(group.index, group.hyper, tuple(members)))
        return tuple(groups), steps

    def _leaf(self, tensor: TensorState) -> MappedTensor:
        return MappedTensor(Leaf(self._reader, tensor, self._blocks), tensor.dtype)

    def _states(self, name: str) -> dict[str, TensorState]:
        return self._of.get(self._checkpoint.aliases.get(name, name), {})

    def set(self, found: Set) -> None:
        """Apply the set's operation to each of its states."""
        rule = found.rule
        if rule.op.kind == "drop":
            gone = [name for name in found.names if name not in self._checkpoint.aliases]
            if gone:
                self.losses.append(f"{rule.label}: drops {len(gone)} tensors, such as {gone[0]}")
            return
        if rule.lossy:
            self.losses.append(f"{rule.label}: {rule.op.kind} may lose information")
        tied = [name for name in found.names if name in self._checkpoint.aliases]
        if tied and not rule.lossy:
            owner = self._checkpoint.aliases[tied[0]]
            raise MappingError("the rule would untie a tied parameter", rule=rule.label, tied=tied[0], owner=owner)
        targets = found.targets
        for state, tensors in self._by_state(found):
            if not targets:
                targets = tuple(self._over(found, tensors[0], state))
            self._state(found, state, tensors, targets)
        for name in found.names:
            self._outputs_of[name] = targets

    def _by_state(self, found: Set) -> Iterator[tuple[str, list[TensorState]]]:
        held = [self._states(name) for name in found.names]
        if found.rule.op.kind in JOIN:
            for state in held[0]:
                yield state, [self._need(found, name, state) for name in found.names]
            for name, states in zip(found.names, held, strict=True):
                for state in states.keys() - held[0].keys():
                    self._need(found, found.names[0], state, because=name)
            return
        for state in dict.fromkeys(state for states in held for state in states):
            yield state, [states[state] for states in held if state in states]

    def _need(self, found: Set, name: str, state: str, because: str = "") -> TensorState:
        tensor = self._states(name).get(state)
        if tensor is None:
            has = because or found.names[0]
            where = {"rule": found.rule.label, "state": state, "has": has, "lacks": name}
            raise MappingError("only some of the joined tensors have this state", **where)
        return tensor

    def _over(self, found: Set, tensor: TensorState, state: str) -> Iterator[str]:
        """Yield the output names of a split. Their number comes from the rule or from the tensor's shape."""
        rule = found.rule
        count = evaluate(rule.op.args["parts"], self._values) if "parts" in rule.op.args else 0
        if not count and rule.op.kind == "unstack" and tensor.shape:
            count = tensor.shape[rule.op.args.get("axis", 0)] * len(rule.targets)
        if count <= 0 or count % len(rule.targets):
            where = {"rule": rule.label, "tensor": tensor.name, "state": state}
            raise MappingError("cannot determine the number of parts: set parts", **where)
        for at in range(count // len(rule.targets)):
            for pattern in rule.targets:
                yield pattern.substitute({**found.bindings, rule.over: str(at)})

    def _state(self, found: Set, state: str, tensors: list[TensorState], targets: tuple[str, ...]) -> None:
        rule = found.rule
        label = f"{rule.label}: {tensors[0].name}"
        context = Context(self._values, state, label, len(targets), rule.lossy)
        parts = [self._leaf(tensor) for tensor in tensors]
        if not any(self._other_shape(tensor) for tensor in tensors):
            made = apply(rule.op, parts, context)
        elif rule.op.kind in (*JOIN, *SPLIT):
            made = self._join_or_split_scalars(rule, parts, context)
        else:
            made = parts
        for name, part in zip(targets, made, strict=True):
            self._emit(name, tensors[0], part, rule.label)

    def _other_shape(self, tensor: TensorState) -> bool:
        """Whether the state's shape differs from its parameter's, as a counter's does. It is not reshaped."""
        states = self._states(tensor.name)
        value = states.get("weight") or states.get("buffer") or states.get("fp32")
        return value is not None and value.shape != tensor.shape

    def _join_or_split_scalars(self, rule: Rule, parts: list[MappedTensor], context: Context) -> list[MappedTensor]:
        if any(part.node.shape != () for part in parts):
            shape = parts[0].node.shape
            raise context.fail("cannot join or split a state whose shape differs from its parameter's", shape=shape)
        if rule.op.kind in SPLIT:
            return [parts[0]] * context.targets
        dtype = parts[0].dtype
        return [MappedTensor(Same([part.node for part in parts], context.label, dtype, "equal", 0.0), dtype)]

    def _emit(self, name: str, like: TensorState, part: MappedTensor, label: str) -> None:
        known = self._made_by.setdefault(name, label)
        key = (name, like.state)
        if known != label or key in self.nodes:
            raise MappingError(
                "two rules produce the same tensor", tensor=name, state=like.state, one=known, other=label
            )
        self.nodes[key] = part.node
        self._made[key] = TensorState(name, like.state, part.dtype, part.node.shape, (), like.role)

    def keep(self, name: str, sets: Sequence[Set]) -> None:
        """Pass through a tensor that matches no rule."""
        if name in self._checkpoint.aliases:  # its owner may have been renamed
            self.map_aliases(Set(Rule("otherwise = keep", (), (), Op("rename")), {}, (name,), (name,)), sets)
            return
        for tensor in self._states(name).values():
            self._emit(name, tensor, self._leaf(tensor), "otherwise = keep")
        self._outputs_of[name] = (name,)

    # ---- tied parameters --------------------------------------------------------------------------------------

    def map_aliases(self, found: Set, sets: Sequence[Set]) -> None:
        """Map a set of aliases, tying each output to the corresponding output of their owners."""
        if found.rule.op.kind == "drop":  # the owner keeps the value
            return
        owners = tuple(self._checkpoint.aliases[name] for name in found.names)
        source = next((one for one in sets if one.names == owners), None)
        op = found.rule.op
        same = source is not None and (
            source.rule.op.signature == op.signature or (op.kind in PLAIN and source.rule.op.kind in PLAIN)
        )
        if not same and op.kind in PLAIN:  # the owner was kept unchanged
            same = all(self._outputs_of.get(owner) == (owner,) for owner in owners)
        if not same:
            if not found.rule.lossy:
                label = source.rule.label if source is not None else "no rule for its owner"
                where = {"rule": found.rule.label, "tied": found.names[0], "owner": owners[0], "other": label}
                raise MappingError("the rule would untie a tied parameter", **where)
            self.set(found)
            return
        made = dict.fromkeys(name for owner in owners for name in self._outputs_of.get(owner, ()))
        for alias, owner in zip(found.targets, made, strict=True):
            self._alias(alias, owner, found.rule.label)

    def _alias(self, alias: str, owner: str, label: str) -> None:
        if alias in self._made_by:
            raise MappingError("two rules produce the same tensor", tensor=alias, one=self._made_by[alias], other=label)
        self._made_by[alias] = label
        self._aliases[alias] = owner

    def tie(self, found: Set) -> None:
        """Turn a copy of another tensor into an alias. Their equality is checked when they are read."""
        rule, name = found.rule, found.names[0]
        owner = str(rule.op.args["of"])
        for placeholder, text in found.bindings.items():
            owner = owner.replace(f"{{{placeholder}}}", text)
        if owner not in self._made_by:
            owner = next(iter(self._outputs_of.get(owner, ())), owner)  # in reverse, `of` is a source name
        owner_keys = [key for key in self.nodes if key[0] == owner]
        if not owner_keys:
            raise MappingError(
                "cannot tie to a tensor that the mapping does not produce", rule=rule.label, tensor=name, of=owner
            )
        if name not in self._checkpoint.aliases:
            for state, tensor in self._states(name).items():
                made = self._made.get((owner, state))
                if made is None or made.shape != tensor.shape or made.dtype != tensor.dtype:
                    where = {"rule": rule.label, "tensor": name, "state": state, "of": owner}
                    raise MappingError("cannot tie tensors whose states, shapes or dtypes differ", **where)
                nodes = [self.nodes[owner, state], self._leaf(tensor).node]
                self.nodes[owner, state] = Same(nodes, f"{name} tied to {owner}", tensor.dtype, "equal", 0.0)
        self._alias(found.targets[0], owner, rule.label)
