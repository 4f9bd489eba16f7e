"""All process groups of this process, from before the script creates the first one.

    first process   install()         the setup runs with the other ranks, and is recorded ──▶ end_setup()
    later process   install(record)   the setup runs alone, and is answered ──▶ end_setup() ──▶ connect(store)

Every rank creates its groups in the same order, so connecting them in that order cannot deadlock.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch.distributed as dist
from torch.distributed import Store

from ....base import torch_compat
from .rebuildable import RebuildableGroup
from .setup_record import SetupRecord, outputs_of


@dataclass(frozen=True, slots=True)
class _Member:
    group: RebuildableGroup
    create: Callable[[Store], Any]
    """Creates the inner group as the script asked for it."""


class ProcessGroups:
    """The registry. Main thread only."""

    installed: ProcessGroups | None = None
    """This process's registry, if its groups are rebuildable."""

    def __init__(self, record: SetupRecord | None) -> None:
        self.alone = record is not None
        """Whether the setup is answered from a record, and no group has been connected yet."""
        self._record: SetupRecord | None = record or SetupRecord()
        self._members: list[_Member] = []

    @staticmethod
    def install(record: SetupRecord | None = None) -> ProcessGroups:
        """Make the groups that are created from now on rebuildable. With a `record`, they start disconnected."""
        assert not dist.is_initialized(), "the script has already created its process group"
        groups = ProcessGroups.installed = ProcessGroups(record)
        torch_compat.intercept_process_groups(groups._create, lambda: groups.alone)
        torch_compat.keep_batches_coalesced(lambda group: getattr(group, "inner", None))
        return groups

    @property
    def in_setup(self) -> bool:
        """Whether end_setup() has yet to be called."""
        return self._record is not None

    def end_setup(self) -> SetupRecord:
        """Stop recording or answering, and return the record. Raises NotRecorded if it was not used up."""
        record, self._record = self._record, None
        assert record is not None, "the setup has already ended"
        if self.alone:
            record.check_answered()
        return record

    @contextmanager
    def loading_weights(self, *, skips: bool) -> Iterator[None]:
        """A part of the setup whose collectives only load weights. A process that `skips` them runs none."""
        if (record := self._record) is None:
            yield
            return
        part = self._record = record.weights() if self.alone else SetupRecord()
        try:
            yield
        finally:
            self._record = record
        if not self.alone:
            record.extend(part)
        elif not skips:
            part.check_answered()

    @contextmanager
    def unrecorded(self) -> Iterator[None]:
        """A part of the setup that a process leaves out if it runs alone."""
        record = self._record
        self._record = record and SetupRecord()
        try:
            yield
        finally:
            self._record = record

    def connect(self, store: Store) -> None:
        """Connect every group through a store that is new to all ranks. Collective."""
        self._members = [one for one in self._members if torch_compat.is_registered(one.group)]
        self.alone = False
        for member in self._members:
            member.group.inner = member.create(store)
            torch_compat.replace_store(member.group, store)

    def _create(self, request: torch_compat.GroupRequest) -> RebuildableGroup:
        group = RebuildableGroup(request.rank, request.size, request.name, request.backends, self._dispatch)
        self._members.append(_Member(group, request.create))
        if not self.alone:
            group.inner = request.create(request.store)
        return group

    def _dispatch(self, group: RebuildableGroup, operation: str, arguments: tuple[Any, ...], named: Any) -> Any:
        record = self._record
        if self.alone and record is not None:
            outputs = outputs_of(operation, arguments)
            record.answer(group.label, operation, outputs)
            return torch_compat.completed_work(outputs)
        start = partial(getattr(group.connected(), operation), *arguments, **named)
        if record is None:
            return start()
        return record.run(group.label, operation, outputs_of(operation, arguments), start)
