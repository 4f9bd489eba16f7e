"""Starts the next process of a slot: in a ready standby, in a fork that is pending, or as a fresh process.

    launch(slot) ──▶ warm standby           ──▶ Started(handler, "warm")             already at protect()
                 ──▶ standby ready          ──▶ Started(handler, "standby")          under a millisecond
                 ──▶ fork server warm       ──▶ None: call again after the fork      tens of milliseconds
                 ──▶ otherwise, or too late ──▶ Started(handler, "fresh")            seconds until it is up

It also decides when the standby pool is refilled and what standbys import.
"""

import contextlib
import math
import os
import sys
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final

from holdfast.proto import env, global_batch
from holdfast.proto.lease import Word
from holdfast.proto.log import job_log
from holdfast.proto.messages.agent import Adopt
from holdfast.proto.net.address import join, split
from holdfast.proto.slow_storage import StorageQueue
from holdfast.runtime import registry
from holdfast.runtime.base.repeat import setup

from ...processes import RankHandler, can_start_python, has_descriptors, spawn_rank
from ..forkserver.fresh import fresh_start
from ..forkserver.import_env import Settings, observed, read_records
from ..forkserver.recorded_imports import Imported
from ..forkserver.run_script import Assignment
from ..forkserver.standby_pool import Standby, StandbyPool
from ..forkserver.warm_standbys import WarmStandbys
from ..gpus import place_variables
from ..rendezvous.loopback import bound_store
from ..torch_compat import numa_bound, numa_cpus
from .watcher import Slot, SlotState

REFILL_S: Final = 10.0  # the pool is refilled once the new rank has caught up, or after this long
FIRST_FORKS_S: Final = 60.0  # longest wait for the fork server's imports; a fresh rank would need as long
FRESH_START_MIN_S: Final = 10.0  # a shorter start varies too much with the host's load to be a limit
CATCH_UP_STEPS: Final = 3  # new standbys start after this many steps, to leave the cores to those that are recomputed
FORK_WAIT_S: Final = 1.0  # longest wait for a warm fork server before a fresh process is started


@dataclass(frozen=True, slots=True, kw_only=True)
class Program:
    """How to start one rank: its command and, for a plain Python program, what a standby must run."""

    command: tuple[str, ...]
    environment: Mapping[str, str]
    stdout: str
    stderr: str
    error_file: str
    python: tuple[tuple[str, ...], bool] | None  # argv and whether it is a module
    virtual_local_rank: bool = False
    numa_options: Any = None  # torch's, for --numa-binding
    _renames: StorageQueue = field(default_factory=StorageQueue, compare=False, repr=False)

    @property
    def local_number(self) -> int:
        """The LOCAL_RANK that the process sees."""
        return int(self.environment.get("LOCAL_RANK", 0))

    def for_adopted(self, rank: int, local_rank: int, renumbering: Mapping[str, str] | None = None) -> Program:
        """How to start another host's rank here, in the slot `local_rank`, with logs in a folder of its own.

        Apart from the rank numbers and the GPU, torchrun sets the same variables on every host.
        """
        named = {"RANK": str(rank), "ROLE_RANK": str(rank)}
        named |= renumbering or place_variables(local_rank, os.environ, virtual=self.virtual_local_rank)
        error_file = _adopted_log(self.error_file, rank)
        if error_file:
            named["TORCHELASTIC_ERROR_FILE"] = error_file
        # DeepSpeed's launcher and torch.distributed.launch also pass the local rank as an argument.
        option, own = ("--local_rank=", "--local-rank="), self.environment.get("LOCAL_RANK")
        moved = {f"{name}{own}": f"{name}{named['LOCAL_RANK']}" for name in option}
        return replace(
            self,
            command=tuple(moved.get(word, word) for word in self.command),
            python=self.python and (tuple(moved.get(word, word) for word in self.python[0]), self.python[1]),
            environment={**self.environment, **named},
            stdout=_adopted_log(self.stdout, rank),
            stderr=_adopted_log(self.stderr, rank),
            error_file=error_file,
        )

    def keep_error_file(self, incarnation: int) -> None:
        """Rename a dead process's error file to error.<incarnation>.json, so that the next does not overwrite it."""
        if self.error_file not in ("", os.devnull):
            stem, extension = os.path.splitext(self.error_file)
            self._renames.submit(partial(_rename, self.error_file, f"{stem}.{incarnation}{extension}"))


def _rename(source: str, target: str) -> None:
    with contextlib.suppress(OSError):  # Most processes leave no error file.
        os.replace(source, target)


def _adopted_log(path: str, rank: int) -> str:
    """Turn a local rank's .../attempt_0/1/stdout.log into .../attempt_0/adopted-7/stdout.log for rank 7."""
    if not path or path == os.devnull:
        return path
    folder, name = os.path.split(path)
    return os.path.join(os.path.dirname(folder), f"adopted-{rank}", name)


@dataclass(frozen=True, slots=True)
class Started:
    """A process for a slot, and where it came from ("warm", "standby" or "fresh")."""

    handler: RankHandler
    source: str


class Spawner:
    """Starts rank processes. Methods are called by the loop thread unless they say otherwise."""

    settings: Settings | None = None
    """How the script imports torch. While that is unknown, or differs between ranks, no rank is forked."""

    def __init__(self) -> None:
        self.pool: StandbyPool | None = None
        self.warm: WarmStandbys | None = None
        self.alone = False
        """Whether the processes that start from now on run the script's setup from its record."""
        self.on_started: Callable[[int], None] = lambda pid: None
        """Called with 0 before a fresh process starts, and then with its pid."""
        self.at_once: Callable[[], int] = lambda: 1
        """Returns how many standbys the next recovery takes from the pool."""
        self.programs: dict[int, Program] = {}
        self.coordinator = ""
        self.store = ""
        """HOST:PORT of the store at which ranks that restart together meet. If empty, they use torchrun's."""
        self.training_since: float | None = None
        """When all ranks on this host had first reached protect() or a Trainer, in seconds since the epoch."""
        self.first_hello: float | None = None
        """When the first of them had."""
        self._started_at: float | None = None  # when this host started its first ranks
        self._conflicts: set[str] = set()
        self._sizes: tuple[int, ...] = ()
        self._global_batches = ""
        self._opened: Any = None
        self._replaced: tuple[Slot, float] | None = None  # the last replaced slot, and the refill's deadline
        self._environments: dict[int, tuple[Mapping[str, str], Mapping[str, str]]] = {}  # at start, and now
        self._modules: dict[str, None] = {}  # that the ranks have imported, in order
        self._taught = 0  # how many of them the fork server has been or will be sent
        self._lesson: Imported | None = None  # a list that has not been sent yet
        self.times_collectives = False
        """Whether new ranks record when their GPUs start each collective, which costs one more event for each."""
        self._asked: dict[int, float] = {}  # local rank -> deadline for its fork

    def launch(self, slot: Slot) -> Started | None:
        """Start the slot's next process. None means that it waits for a fork, a descriptor or storage: call again."""
        if not has_descriptors():
            return None
        started = self._start(slot)
        return replace(started, source="warm") if started is not None and self.alone else started

    def _environment(self, slot: Slot, *, is_warm: bool = False) -> dict[str, str]:
        changed = {env.COORDINATOR: self.coordinator, env.INCARNATION: str(slot.incarnation + 1)}
        changed |= {env.SETUP_ALONE: "1"} if self.alone else {}
        changed |= {env.GLOBAL_BATCHES: self._global_batches} if self._global_batches else {}
        changed |= {"TORCH_NCCL_ENABLE_TIMING": "1"} if self.times_collectives else {}
        if not self.store and not is_warm:
            # A Trainer's rank starts alone, so the script's own init_process_group() must not wait for the others.
            changed |= {"TORCH_GLOO_LAZY_INIT": "1", env.REPLACES_ONE: "1"}
            changed |= {env.SETUP_WAS_COMPLETED: "1"} if self.first_hello else {}
        # A spare that does not know when the job began to train assumes that any file may be the job's.
        changed[env.TRAINING_SINCE] = repr(self.training_since or (0.0 if slot.adopted else math.inf))
        return {**self.programs[slot.local_rank].environment, **changed, **self._rendezvous(slot.incarnation + 1)}

    def _assignment(self, slot: Slot, *, is_warm: bool = False) -> Assignment:
        program = self.programs[slot.local_rank]
        assert program.python is not None
        argv, is_module = program.python
        cpus = numa_cpus(slot.local_rank, program.numa_options)
        return Assignment(self._environment(slot, is_warm=is_warm), list(argv), is_module, os.getcwd(), cpus)

    def _start(self, slot: Slot) -> Started | None:
        program, environment = self.programs[slot.local_rank], self._environment(slot)
        logs = {"stdout": program.stdout, "stderr": program.stderr}
        if self.pool is not None and program.python is not None and self.settings is not None:
            assignment = self._assignment(slot)
            warm = self.warm if self.alone else None
            if warm is not None and (handler := warm.promote(slot.local_rank, assignment, **logs)) is not None:
                return Started(handler, "warm")
            self._teach()
            self.pool.end_postponement()
            patience_s = import_patience_s(self._started_at, self.first_hello)
            if (self.pool.learning or self.pool.starting) and self._may_wait(slot.local_rank, patience_s):
                self.pool.refill(at_least=len(self._asked))
                return None
            handler = self.pool.assign(slot.local_rank, assignment, **logs)
            if handler is not None:
                self._asked.pop(slot.local_rank, None)
                # The fork server is working, so extend the other deadlines. A lost host's ranks all arrive at once, and
                # each fresh process would slow down the rest.
                self._asked = dict.fromkeys(self._asked, time.monotonic() + FORK_WAIT_S)
                return Started(handler, "standby")
            if self.pool.warm and self._may_wait(slot.local_rank, FORK_WAIT_S):
                self.pool.refill(at_least=len(self._asked))
                return None
        if not can_start_python():
            return None
        self._asked.pop(slot.local_rank, None)
        command, environment = fresh_start(program.command, environment)
        bound = numa_bound(command, slot.local_rank, program.numa_options)
        self.on_started(0)
        handler = spawn_rank(slot.local_rank, bound, environment, **logs)
        self.on_started(handler.proc.pid)
        return Started(handler, "fresh")

    def setup_failure(self, slot: Slot) -> str:
        """The exception or exit that has ended the repeated setup of the slot's process, and where. Or empty."""
        environment = self.programs[slot.local_rank].environment
        return setup.failure_of(slot.proc.pid, environment.get(env.SETUP_RECORDS, ""))

    def open_store(self, address: str) -> str:
        """Open a store on a free port for the ranks that start now. It replaces the store of the previous ranks."""
        self._opened = bound_store(address, 0, is_master=True, wait_for_workers=False)
        return join(address, self._opened.port)

    def meet(self, store: str, order: Adopt) -> None:
        """Make ranks that start from now on meet at `store`, with the sizes that `order` gives."""
        self.store, self._sizes = store, (*order.on_hosts, order.world_size, order.world_size)
        self._global_batches = global_batch.encode(order.global_batches) if order.global_batches else ""
        self.alone = order.warm
        if self.warm is not None and not self.alone:
            self.warm.discard()

    def has_warm_standby(self, slot: Slot) -> bool:
        """Whether the slot's next process already exists, and has the memory for the script's setup."""
        return self.warm is not None and self.alone and self.warm.has(slot.local_rank)

    def _rendezvous(self, incarnation: int) -> dict[str, str]:
        """The torchrun variables that give `env://` the store's address, and give scripts the layout of the hosts."""
        if not self.store:
            return {}
        names = ("LOCAL_WORLD_SIZE", "GROUP_RANK", "GROUP_WORLD_SIZE", "WORLD_SIZE", "ROLE_WORLD_SIZE")
        variables = {name: str(number) for name, number in zip(names, self._sizes, strict=True)}
        address, port = split(self.store)
        variables |= {"MASTER_ADDR": address, "MASTER_PORT": str(port), "TORCHELASTIC_RESTART_COUNT": str(incarnation)}
        return {**variables, "TORCHELASTIC_USE_AGENT_STORE": "True"}

    def _may_wait(self, local_rank: int, patience_s: float) -> bool:
        now = time.monotonic()
        return now < self._asked.setdefault(local_rank, now + patience_s)

    def stop_waiting(self) -> None:
        """End the ranks' waits for the fork server, which has lost its lead over a fresh process."""
        self._asked = dict.fromkeys(self._asked, 0.0)

    def forget(self) -> None:
        """Drop all references to slots, which have been closed."""
        self._asked.clear()
        self._replaced = None

    # ---- standbys -----------------------------------------------------------------------------------

    @property
    def pids(self) -> list[int]:
        """Process ids of the fork server and the standbys."""
        return [pid for part in (self.pool, self.warm) if part is not None for pid in part.pids]

    def first_standbys(self, count: int) -> list[Standby]:
        """Standbys for all ranks of a start, or none if unavailable (main thread, without the supervisor's lock)."""
        self._started_at = self._started_at or time.time()
        self._read_settings()
        if self.pool is None or self.settings is None:
            return []
        self.pool.loop.post(partial(self.pool.configure, self.settings))
        return self.pool.claim(count, FIRST_FORKS_S)

    def on_hello(self) -> None:
        """A rank has finished its setup, so make the fork server import torch as the ranks did."""
        self.first_hello = self.first_hello or time.time()
        self._read_settings()
        if self.settings is None and not self._conflicts:  # The rank is a child of a script that has no use for torch.
            self.settings = {}
        if self.pool is not None and self.settings is not None:
            self.pool.configure(self.settings)

    def _read_settings(self) -> None:
        folders = {program.environment.get(env.SETUP_RECORDS) for program in list(self.programs.values())}
        records = [record for folder in folders if folder for record in read_records(folder)]
        if self.pool is None or self._conflicts or not records:
            return
        settings, self._conflicts = observed(records)
        self.settings = None if self._conflicts else settings
        if self._conflicts:
            job_log.warning(
                f"each rank sets {min(self._conflicts)} for itself before it imports torch, so standbys are not used "
                "and a recovery takes seconds longer; set it outside the script to avoid this"
            )

    def learn(self, local_rank: int, modules: list[str], environment: Mapping[str, str] | None, ranks: int) -> None:
        """Record a rank's imports. Once all `ranks` of this host have reported, standbys import them in advance.

        `environment` is the rank's, if the modules may depend on it.
        """
        initial = self.programs[local_rank].environment
        self._environments.setdefault(local_rank, (initial, environment or initial))
        self._modules |= dict.fromkeys(modules)
        if self.pool is not None and len(self._environments) >= ranks and len(self._modules) > self._taught:
            self._taught = len(self._modules)
            argv, _ = self.programs[local_rank].python or ((), False)
            self._lesson = Imported.of(list(self._modules), list(self._environments.values()), argv)
            if environment is None or len(os.sched_getaffinity(0)) > ranks:
                self._teach()

    def teach_if_due(self, slots: Collection[Slot]) -> None:
        """On a host without a spare core, a script's imports are repeated only after its first step, or a failure."""
        if self._lesson is not None and any(slot.page.lease.get(Word.COMMITS) for slot in slots):
            self._teach()

    def _teach(self) -> None:
        if self.pool is not None and self._lesson is not None:
            self.pool.learn(self._lesson)
        self._lesson = None

    def prepare_warm_standbys(self, slots: Collection[Slot]) -> None:
        """Start the missing warm standbys, once the ranks are training and the fork server has all their modules."""
        if self.warm is None or self.pool is None or self.pool.learning or self.settings is None:
            return
        slots = [slot for slot in slots if slot.state is not SlotState.RETIRED]
        missing = [slot for slot in slots if self.warm.wants(slot.local_rank)]
        if not missing or not all(map(_has_caught_up, slots)) or not has_descriptors():
            return
        self.pool.refill(at_least=len(missing))
        for slot, standby in zip(missing, self.pool.take(len(missing)), strict=False):
            self.warm.prepare(slot.local_rank, standby, self._assignment(slot, is_warm=True))

    def refill_after(self, slot: Slot) -> None:
        """Postpone refills until the slot's new process has caught up, to leave the cores to the recovery."""
        self._replaced = slot, time.monotonic() + REFILL_S

    def refill_if_due(self) -> None:
        """Do the postponed refill if it is due."""
        if self._replaced is not None:
            slot, until = self._replaced
            if slot.page.lease.get(Word.COMMITS) >= CATCH_UP_STEPS or time.monotonic() > until:
                self._replaced = None
                self.refill()

    def refill(self) -> None:
        """Refill the standby pool, unless refills are postponed."""
        if self._replaced is not None or self.pool is None or not self.pool.warm:
            return
        if self.pool.missing(self.at_once()) and has_descriptors():
            self.pool.refill(at_least=self.at_once())

    def close(self) -> None:
        """Kill the fork server and the standbys (any thread, once the loop has stopped)."""
        for part in (self.pool, self.warm):
            if part is not None:
                part.close()
        for program in list(self.programs.values())[:1]:
            if env.SETUP_RECORDS in program.environment:
                for hook in registry.agent_hooks(program.environment):
                    hook.standbys_ended()


def import_patience_s(started_at: float | None, first_hello: float | None) -> float:
    """How long a recovery waits for the fork server's imports: as long as this host's first rank took to start."""
    if started_at is None or first_hello is None:
        return FIRST_FORKS_S
    return min(FIRST_FORKS_S, max(FRESH_START_MIN_S, first_hello - started_at))


def _has_caught_up(slot: Slot) -> bool:
    return slot.state is SlotState.RUNNING and not slot.done and slot.page.lease.get(Word.COMMITS) >= CATCH_UP_STEPS


def may_fork(numa_options: Any) -> bool:
    """Whether a standby computes like a fresh rank. OpenMP counts its CPUs at import, before a standby is bound."""
    return numa_options is None or "OMP_NUM_THREADS" in os.environ


def python_argv(entrypoint: str, arguments: tuple[Any, ...]) -> tuple[tuple[str, ...], bool] | None:
    """Return (argv, is_module) if the command runs a script or module with this interpreter, as a standby can."""
    rest = [str(argument) for argument in arguments]
    if entrypoint != sys.executable or rest[:1] != ["-u"]:
        return None
    rest = rest[1:]
    is_module = rest[:1] == ["-m"]
    argv = tuple(rest[1:] if is_module else rest)
    return (argv, is_module) if argv else None
