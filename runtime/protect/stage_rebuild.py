"""Rebuilds the lost stages of a script's pipeline, when proto/recovery/lost_stages.py has decided so.

    weights and buffers     from a surviving snapshot if one has these elements, or else from the checkpoint that the
                            Form names, or else the neighbours' average
    optimizer state         kept only for a layer of which all of it has survived
    everything else         from a neighbour, as for a rank with other stages (base/recovery/restaged.py)

The recipes, the average and the higher learning rate are Trainer's. Invariant: the ranks that share a layer read the
same snapshots, so their copies are equal and their optimizer states have the same age.
"""

import copy
import logging
import math
import os
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial

import torch
from torch.utils.hooks import RemovableHandle

from holdfast.ckpt.memory.history import expanded
from holdfast.ckpt.snapshot_metadata import SnapshotMetadata
from holdfast.proto.errors import SnapshotIncomplete
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lease import Phase
from holdfast.proto.messages.rank import Fetched, Form
from holdfast.proto.rank_options import options_in
from holdfast.proto.recovery.lost_stages import can_rebuild, layout_of_stages
from holdfast.proto.recovery.neighbours import Copy, Recipe, plan_rebuild

from ..base.rank.session import Session
from ..base.recovery.assemble import Keeper, Pieces, old_of
from ..base.recovery.averaging import combine
from ..base.recovery.disk import Checkpoints
from ..base.recovery.memory import Memory
from ..base.recovery.remap import Old, compose, wanted
from ..base.recovery.settings import reconcile
from ..base.state.owner import MODEL_STATES, REBUILDS, Region
from .state.script_state import ScriptState
from .state.stage_layers import block_of

Tensors = dict[tuple[str, str], torch.Tensor]


class StageRebuild:
    """One rank's part, as a lost stage or as a neighbour. Without layers it does nothing. Main thread only."""

    def __init__(self, state: ScriptState, session: Session) -> None:
        self._state = state
        self._session = session
        self._rank = session.identity.rank
        layers = state.pipeline.layers if state.pipeline is not None and state.pipeline.place.count > 1 else ()
        self._paths = [layer.path for layer in layers]
        self._hosted: dict[int, dict[int, str]] = {}
        for number, layer in enumerate(layers):
            for rank in layer.ranks:
                self._hosted.setdefault(rank, {})[number] = layer.kind
        self._layout = layout_of_stages(self._hosted)
        self.prefers_checkpoint = bool(layers) and options_in(os.environ).recovery == "auto"
        self._rebuilt: tuple[Tensors, SnapshotMetadata] | None = None
        self.lost: list[str] = []
        """The objects that a rebuilt rank has as the script created them."""
        self._handles: list[RemovableHandle] = []
        if layers:
            from .state.rebuild_record import RebuildRecord

            record = RebuildRecord(state, self._paths)
            self._handles = record.handles
            state.keep(REBUILDS, record)

    @property
    def layers(self) -> Mapping[int, str]:
        """The kinds of this rank's layers."""
        return self._hosted.get(self._rank, {})

    def detach(self) -> None:
        """Remove the optimizers' hooks."""
        for handle in self._handles:
            handle.remove()

    def announce(self, notify: Callable[[str, int], None]) -> None:
        """Say which stages could be rebuilt if only their ranks were lost."""
        mode = options_in(os.environ).recovery
        if not self._paths:
            if mode == "neighbours":
                notify("ignoring --recovery neighbours, which needs a pipeline's declared stages", logging.WARNING)
            return
        stages = sorted({tuple(layers): rank for rank, layers in self._hosted.items()}.items())
        found: dict[bool, list[str]] = {True: [], False: []}
        for number, (layers, rank) in enumerate(stages):
            intact = [other for other, hosted in self._hosted.items() if tuple(hosted) != layers]
            found[can_rebuild(self._layout, rank, intact)].append(str(number))
        text = f"--recovery {mode} can rebuild {_listed(found[True])} from neighbours"
        if self._session.identity.elastic:
            text += ", unless the job shrinks"
        if found[False]:
            text += f". The loss of {_listed(found[False])} needs a checkpoint: some layers resemble no others"
        notify(text, logging.INFO if found[True] else logging.WARNING)

    def restore(self, formed: Form, memory: Memory, checkpoints: Checkpoints) -> list[Fetched]:
        """Lend this rank's snapshot to the rebuilt ranks, and load the state if it is one of them. Collective."""
        self._rebuilt = None
        borrowers = sorted(rank for rank, source in formed.sources.items() if source.kind == "neighbours")
        if not borrowers:
            return []
        from .lent_snapshots import LentSnapshot, lend

        waiting = partial(self._session.lease.renew, Phase.WAITING)
        lenders = {borrower: self._lenders(formed, borrower) for borrower in borrowers}
        saved_step = formed.sources[self._rank].checkpoint_step
        older = checkpoints.own_weights(saved_step) if saved_step else {}
        with ExitStack() as opened:
            is_lender = any(self._rank in ranks for ranks in lenders.values())
            own = memory.open(formed, [self._rank] if is_lender else [], opened)[1]
            for borrower in borrowers:
                waiting()
                if borrower == self._rank:
                    lent = [LentSnapshot(rank, waiting) for rank in lenders[borrower] if rank != borrower]
                    self._rebuilt = self._combined(formed, [*own, *lent], older)
                    for snapshot in lent:
                        snapshot.close()
                elif self._rank in lenders[borrower]:
                    lend(own[0], borrower, waiting)
        if self._rebuilt is None:
            return []
        memory.discard(formed.resume_step)
        self.restore_again(formed)
        tensors = self._rebuilt[0]
        return [Fetched("neighbours", sum(tensor.nbytes for tensor in tensors.values()), len(tensors))]

    def restore_again(self, formed: Form) -> None:
        """Load the result of restore(), if this rank was rebuilt."""
        if self._rebuilt is not None:
            self._session.lease.renew(Phase.RECOVERING)
            tensors, metadata = self._rebuilt
            self._state.load(formed.resume_step, tensors, copy.deepcopy(metadata))

    def forget(self) -> None:
        """Release the result of restore()."""
        self._rebuilt = None

    def _recipes(self, formed: Form, rank: int, norms: Mapping[int, float]) -> Sequence[Recipe]:
        intact = [other for other, source in formed.sources.items() if source.kind != "neighbours"]
        return plan_rebuild(self._layout, rank, intact, norms).recipes

    def _lenders(self, formed: Form, borrower: int) -> list[int]:
        """The ranks with a snapshot of the borrower's layers, or of those that they are estimated from."""
        layers = {layer for recipe in self._recipes(formed, borrower, {}) for layer in _sources(recipe)}
        layers.update(self._hosted[borrower])
        holders = {rank for layer in layers for rank in self._layout.holders[layer]}
        sources = formed.sources
        return sorted(rank for rank in holders if sources[rank].kind != "neighbours" or sources[rank].step != NO_STEP)

    def _combined(self, formed: Form, snapshots: Sequence[Keeper], older: Tensors) -> tuple[Tensors, SnapshotMetadata]:
        state = self._state
        pieces = Pieces(snapshots)
        old = old_of(snapshots, "the other stages' snapshots")
        norms = {self._paths.index(path): norm for path, norm in _norms(old, pieces).items()}
        recipes = {self._paths[recipe.layer]: recipe for recipe in self._recipes(formed, self._rank, norms)}
        entries = [entry for entry in state.entries() if entry.state in MODEL_STATES]
        old = replace(old, stand_ins={entry.name: self._stand_in(entry.name, recipes) for entry in entries})
        own = state.metadata()
        tensors: Tensors = {}
        for entry in entries:
            read = partial(pieces.read, state=entry.state, region=entry.region)
            if _has(pieces, entry.name, entry.state, entry.region):
                tensors[entry.name, entry.state] = read(entry.name).clone()
            elif (entry.name, entry.state) in older:
                tensors[entry.name, entry.state] = older[entry.name, entry.state]
            else:
                tensors[entry.name, entry.state] = self._estimate(entry.name, recipes, read).to(entry.tensor.dtype)
        restarted = self._incomplete(old, pieces)
        for name, kind in wanted([], own, old):
            if block_of(name) not in restarted:
                region = state.region(name, kind, pieces.shape(name, kind))
                tensors[name, kind] = pieces.read(name, kind, region).clone()
        metadata = compose(state, old, pieces.copy)
        self.lost = [*metadata["restaged"].unmatched, *sorted(own["user"].keys() - metadata["user"].keys())]
        self.lost += metadata["restaged"].conflicts
        metadata["restaged"].conflicts.clear()
        metadata["user"] = expanded(own["user"] | metadata["user"])
        reconcile(metadata, expanded(own), old, state.setup())  # The stage keeps its own rates and schedule.
        metadata["scalars"] = {n: values for n, values in metadata["scalars"].items() if block_of(n) not in restarted}
        if not older:  # Only an average has to catch up at a higher rate.
            metadata["user"][REBUILDS]["rebuilt"] |= dict.fromkeys(restarted, formed.resume_step)
        return tensors, metadata

    def _stand_in(self, name: str, recipes: Mapping[str, Recipe]) -> str:
        path = block_of(name)
        return self._paths[_sources(recipes[path])[0]] + name.removeprefix(path) if path in recipes else name

    def _estimate(self, name: str, recipes: Mapping[str, Recipe], read: Callable[[str], torch.Tensor]) -> torch.Tensor:
        path = block_of(name)
        if path not in recipes:
            raise SnapshotIncomplete("no snapshot has this tensor, and no other layer resembles its own", name=name)

        def fetch(layer: int, _: int) -> dict[str, torch.Tensor]:
            tensor = read(self._paths[layer] + name.removeprefix(path))
            is_short = tensor.is_floating_point() and tensor.element_size() < 4
            return {name: tensor.float() if is_short else tensor.clone()}

        estimate: torch.Tensor = combine(recipes[path], fetch)[name]
        return estimate

    def _incomplete(self, old: Old, pieces: Pieces) -> set[str]:
        """The paths of this rank's blocks of which the snapshots lack a part, in any of its states."""
        assert self._state.pipeline is not None
        own = {self._paths[layer] for layer in self.layers}
        stored = set(pieces.names())
        incomplete = set()
        for name in (name for name in self._state.pipeline.tensors if block_of(name) in own):
            kinds = [kind for kind in (*MODEL_STATES, *old.states_by_name.get(name, ())) if (name, kind) in stored]
            if not kinds or not all(_has(pieces, name, kind, None) for kind in kinds):
                incomplete.add(block_of(name))
        return incomplete


def _has(pieces: Pieces, name: str, state: str, region: Region) -> bool:
    try:
        pieces.parts(name, state, region)
    except SnapshotIncomplete:
        return False
    return True


def _sources(recipe: Recipe) -> list[int]:
    return [recipe.from_layer] if isinstance(recipe, Copy) else [term.layer for term in recipe.terms]


def _norms(old: Old, pieces: Pieces) -> dict[str, float]:
    """The norm of each block's last gradient. Each rank has measured its part, which may be another's too."""
    squares: dict[str, float] = {}
    sizes = Counter[str]()
    for metadata in old.slots.values():
        record = metadata["user"][REBUILDS]
        columns = (pieces.copy(record[key].name, record[key].state).tolist() for key in ("norms", "sizes"))
        for name, norm, size in zip(record["names"].splitlines(), *columns, strict=True):
            squares[name] = squares.get(name, 0.0) + norm**2
            sizes[name] += size
    blocks: dict[str, float] = {}
    for name in (name for name in squares if sizes[name]):
        square = squares[name] * math.prod(pieces.shape(name, "weight")) / sizes[name]
        blocks[block_of(name)] = blocks.get(block_of(name), 0.0) + square
    return {path: math.sqrt(square) for path, square in blocks.items() if math.isfinite(square)}


def _listed(stages: Iterable[str]) -> str:
    return f"stage {text}" if (text := ", ".join(stages)) else "no stage"
