"""How a slot gets its next process: from a warm standby, from a fork that is on its way, or afresh.

    launch(slot) ──▶ standby ready      ──▶ Started(handler, "standby")          under a millisecond
                 ──▶ zygote warm        ──▶ None: ask again when it has forked   tens of milliseconds
                 ──▶ else, or too late  ──▶ Started(handler, "fresh")            seconds until it is up

All calls are made by the loop's thread. Not here: whether the slot gets one (detector.py), and what it means
to torch's agent and to the others (supervisor.py).
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from holdfast.proto import env
from holdfast.proto.address import join, split
from holdfast.proto.messages import Adopt

from ..processes import RankHandler, has_descriptors, spawn_rank
from .standby import StandbyPool
from .watcher import Slot
from .zygote import Assignment

FORK_WAIT_S: Final = 1.0  # longest wait for a fork of a warm zygote before a fresh process is started


@dataclass(frozen=True, slots=True, kw_only=True)
class Program:
    """How one rank is started: by command, and if it is a plain Python program, what a standby must run."""

    command: tuple[str, ...]
    environment: Mapping[str, str]
    stdout: str
    stderr: str
    error_file: str
    python: tuple[tuple[str, ...], bool] | None  # argv and whether it is a module

    def for_adopted(self, rank: int, local_rank: int) -> Program:
        """How a rank of another host is started here, in the place `local_rank`, with logs in a folder of its own.

        All that torchrun puts into a rank's environment is the same on every host, but for these numbers.
        """
        named = {"RANK": str(rank), "ROLE_RANK": str(rank), "LOCAL_RANK": str(local_rank)}
        error_file = _adopted_log(self.error_file, rank)
        if error_file:
            named["TORCHELASTIC_ERROR_FILE"] = error_file
        return replace(
            self,
            environment={**self.environment, **named},
            stdout=_adopted_log(self.stdout, rank),
            stderr=_adopted_log(self.stderr, rank),
            error_file=error_file,
        )


def _adopted_log(path: str, rank: int) -> str:
    """.../attempt_0/1/stdout.log of one of our ranks becomes .../attempt_0/adopted-7/stdout.log of rank 7."""
    if not path or path == os.devnull:
        return path
    folder, name = os.path.split(path)
    return os.path.join(os.path.dirname(folder), f"adopted-{rank}", name)


@dataclass(frozen=True, slots=True)
class Started:
    """A process for a slot, and where it came from ("standby" or "fresh")."""

    handler: RankHandler
    source: str


class Starter:
    """See the module's docstring."""

    def __init__(self, pool: StandbyPool | None, on_started: Callable[[int], None] = lambda pid: None) -> None:
        """`on_started` gets 0 before a fresh process starts, then its pid."""
        self._on_started = on_started
        self.programs: dict[int, Program] = {}
        self.coordinator = ""
        self.store = ""
        """HOST:PORT where ranks that start anew together find each other; empty: as torchrun told them."""
        self._sizes: tuple[int, ...] = ()
        self._opened: Any = None
        self._pool = pool
        self._asked: dict[int, float] = {}  # local rank -> until when a fork is waited for

    def launch(self, slot: Slot) -> Started | None:
        """Start the slot's next process; None means that a fork, or a free descriptor, is awaited: call again."""
        if not has_descriptors():
            return None
        program = self.programs[slot.local_rank]
        changed = {env.COORDINATOR: self.coordinator, env.INCARNATION: str(slot.incarnation + 1)}
        environment = {**program.environment, **changed, **self._rendezvous(slot.incarnation + 1)}
        if self._pool is not None and program.python is not None:
            argv, is_module = program.python
            assignment = Assignment(environment, list(argv), is_module, os.getcwd())
            handler = self._pool.assign(slot.local_rank, assignment, stdout=program.stdout, stderr=program.stderr)
            if handler is not None:
                self._asked.pop(slot.local_rank, None)
                return Started(handler, "standby")
            if self._pool.warm and self._may_wait(slot.local_rank):
                self._pool.refill(at_least=len(self._asked))
                return None
        self._asked.pop(slot.local_rank, None)
        command, logs = program.command, {"stdout": program.stdout, "stderr": program.stderr}
        self._on_started(0)
        handler = spawn_rank(slot.local_rank, command, environment, **logs)
        self._on_started(handler.proc.pid)
        return Started(handler, "fresh")

    def open_store(self, address: str) -> str:
        """A store for the ranks that start now, on any free port. The one before goes, and those ranks are gone."""
        import torch.distributed as dist

        self._opened = dist.TCPStore(  # type: ignore[attr-defined]
            address, 0, is_master=True, wait_for_workers=False
        )
        return join(address, self._opened.port)

    def meet(self, store: str, order: Adopt) -> None:
        """Ranks that are started from now on find each other there, and are as many as `order` says."""
        self.store, self._sizes = store, (*order.on_hosts, order.world_size, order.world_size)

    def _rendezvous(self, incarnation: int) -> dict[str, str]:
        """What tells torch's `env://` where the others are, and scripts how they lie on hosts: in torchrun's words."""
        if not self.store:
            return {}
        names = ("LOCAL_WORLD_SIZE", "GROUP_RANK", "GROUP_WORLD_SIZE", "WORLD_SIZE", "ROLE_WORLD_SIZE")
        told = {name: str(number) for name, number in zip(names, self._sizes, strict=True)}
        address, port = split(self.store)
        told |= {"MASTER_ADDR": address, "MASTER_PORT": str(port), "TORCHELASTIC_RESTART_COUNT": str(incarnation)}
        return {**told, "TORCHELASTIC_USE_AGENT_STORE": "True"}

    def _may_wait(self, local_rank: int) -> bool:
        now = time.monotonic()
        return now < self._asked.setdefault(local_rank, now + FORK_WAIT_S)

    def forget(self) -> None:
        """All ranks were started anew."""
        self._asked.clear()

    def refill(self) -> None:
        """Bring the standbys up to their number."""
        if self._pool is not None and self._pool.warm and has_descriptors():
            self._pool.refill()


def python_argv(entrypoint: str, arguments: tuple[Any, ...]) -> tuple[tuple[str, ...], bool] | None:
    """(argv, is_module) if a standby can run it: our interpreter with a script or module."""
    rest = [str(argument) for argument in arguments]
    if entrypoint != sys.executable or rest[:1] != ["-u"]:
        return None
    rest = rest[1:]
    is_module = rest[:1] == ["-m"]
    argv = tuple(rest[1:] if is_module else rest)
    return (argv, is_module) if argv else None
