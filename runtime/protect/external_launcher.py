"""A protected script without `holdfast run`: torchrun, accelerate or srun start its ranks, and all anew if one is lost.

    launcher on this host ◀─ pidfd ─ snapshot manager: started by the first rank that comes, ends with the launcher
        └── ranks ═══ torch's own store ═══ from which step can all go on?   of each step: are all past it, with a copy?

There is neither an agent nor a coordinator, and nobody to ask: the ranks come to the same answers by counting. What one
of them holds lies on its own host, so that replicas share the work of copying with those of their host only. Not here:
hosts that are lost, ranks that hang, which need `holdfast run`; checkpoints (saving.py). Invariants:

* nothing outlives the launcher for longer than a last checkpoint takes: neither the memory nor its ranks;
* a snapshot is overwritten only once a newer one is whole on all ranks.
"""

from __future__ import annotations

import atexit
import ctypes
import hashlib
import logging
import os
import secrets
import select
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from queue import SimpleQueue
from types import FrameType
from typing import Any, Final

import torch
import torch.distributed as dist
from torch.distributed.distributed_c10d import PrefixStore, _get_default_store

from holdfast.ckpt.ipc.daemon import deaf_children
from holdfast.ckpt.memory.arena import HEADER_BYTES
from holdfast.ckpt.memory.client import SmpClient
from holdfast.ckpt.parity.client import PARITY_SLOT
from holdfast.proto import env
from holdfast.proto.errors import ConfigError, PeerLost
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lease import PAGE_BYTES, LeasePage
from holdfast.proto.messages import Holds, Keep
from holdfast.proto.recovery.durability import Durability, reserved

from ..rank.fault_injection import Injector
from ..rank.fork_hooks import part_from_children
from ..rank.session import Session
from .checkpointing import SharedSaver

log = logging.getLogger(__name__)

MARKS: Final = ("TORCHELASTIC_RUN_ID", "SLURM_STEP_ID")
"""What launchers that start ranks anew give to these, and have not themselves; the innermost first."""
LEFT_S: Final = 3600
"""So long nobody may come for the memory, whatever has become of the launcher: others may be late to a rendezvous."""
COPY_S: Final = 10.0
POLL_FIRST_S: Final = 0.0005
POLL_MOST_S: Final = 0.05
RANK_BITS: Final = 16
DUE_MOST: Final = 1 << 30
"""One counter of 63 bits a step holds the ranks that are past it, those that hold it, and when a checkpoint is due."""
ONE_HOST: Final = (
    "if a process dies, all go on from the memory of this host; only `holdfast run` makes up for lost hosts and ranks "
    "that hang"
)
SHARED: Final = (
    "torchrun's restarts fail, as it is started here (pytorch issue 135712): give it --rdzv-backend c10d, and set "
    "TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1"
)


def launcher_of(environment: Mapping[str, str], parent: int, proc: Path = Path("/proc")) -> tuple[int, str]:
    """(pid, name of the job on this host) of who started this rank, also through other programs; (0, "") for nobody.

    `parent`: of this process. The name is of this launch only, and nobody has to be told it.
    """
    mark = next((name for name in MARKS if name in environment), "")
    while mark and parent and _has(proc / str(parent) / "environ", mark):
        parent = int(_stat(proc, parent)[1])
    if not mark or not parent:
        return 0, ""
    return parent, _job_of(parent, environment[mark], proc)


def _job_of(launcher: int, mark: str, proc: Path = Path("/proc")) -> str:
    # Containers may share the names of sockets, and have numbers of their own for processes.
    born, numbers = _stat(proc, launcher)[19], os.readlink(proc / "self" / "ns" / "pid")
    job = repr((os.getuid(), mark, launcher, born, numbers))
    return "holdfast-" + hashlib.sha256(job.encode()).hexdigest()[:32]


def _has(environ: Path, name: str) -> bool:
    try:
        return any(item.startswith(f"{name}=".encode()) for item in environ.read_bytes().split(b"\0"))
    except PermissionError:  # of another user, so it is none of our processes
        return False


def _stat(proc: Path, process: int) -> list[str]:
    """State, parent, ... of a process, by man 5 proc; its name, which comes before, may hold anything."""
    return (proc / str(process) / "stat").read_text().rpartition(")")[2].split()


class Foreign:
    """A rank's place among the others of its launcher. Main thread only, but for its own threads."""

    def __init__(self, session: Session, launcher: int, name: str, device: torch.device, every: int | None) -> None:
        """Meet the others. `every`: steps between checkpoints, if the identity has a folder. Raises ConfigError."""
        self.copied: Callable[[float], bool] = lambda patience_s: True
        """Whether the copy under way is whole, within that time."""
        self.on_keep: Callable[[Keep], None] = lambda keep: None
        self._launcher, self._name = os.pidfd_open(launcher), name
        grouped = dist.is_initialized()
        self._rank, self._world_size = (dist.get_rank(), dist.get_world_size()) if grouped else (0, 1)
        store: Any = _get_default_store() if grouped else _own_store()
        if store.add(f"holdfast {name} {os.getpid()}", 1) > 1:
            raise ConfigError("protect() was called before: give it all modules, optimizers and others at once")
        part_from_children()
        # A store of torchrun's own agent still has what the ranks before us said: their number is another.
        attempt = torch.tensor([secrets.randbits(62)], device=device)
        if grouped:
            dist.broadcast(attempt, 0)
        self._store = PrefixStore(f"holdfast {attempt.item()}", store.clone())
        number = self._store.add(name, 1)
        self._store.set(f"{name} {number}", str(self._rank))
        if number == 1:
            _need_manager(name, self._launcher)
        if grouped:
            dist.all_reduce(attempt)  # all have said where they are
        here = range(1, self._store.add(name, 0) + 1)
        self.near: Final = frozenset(int(self._store.get(f"{name} {number}")) for number in here)
        """The ranks on this host."""
        session.identity = replace(session.identity, rank=self._rank, world_size=self._world_size)
        session.identity = replace(session.identity, job=name, smp=name, token=name)
        if session.injector.faults:
            session.injector = Injector(self._rank, session.injector.faults, self._lasting_page(name))
        self._told: SimpleQueue[Holds] = SimpleQueue()
        self._past = NO_STEP
        self._ending = False
        self._saver: SharedSaver | None = None
        if session.identity.checkpoints:
            if number == 1:
                run = f"{attempt.item() % (1 << 62):016x}" if len(self.near) < self._world_size else ""
                self._saver = SharedSaver.start(session.identity, every, run)
                self._store.set(f"{name} saver", self._saver.address)
            self._saver = self._saver or SharedSaver(self._store.get(f"{name} saver").decode())
            session.identity = replace(session.identity, saver=self._saver.page)
        self._end_in_order()
        atexit.register(self._leave, os.getpid())

    def _lasting_page(self, name: str) -> LeasePage:
        """It remembers which scripted faults have fired."""
        with SmpClient(name, job=name, token=name, role="rank", trainer=1) as client:
            mapped = client.arena(PARITY_SLOT - 1 - self._rank, 0, HEADER_BYTES + PAGE_BYTES)
        return LeasePage(memoryview(mapped.half.memory)[HEADER_BYTES:])

    # ---- where to go on, and what is needed for it --------------------------------------------------

    def resume_step(self, steps: Collection[int]) -> int:
        """The newest step that all ranks can restore; 0: none. `steps`: what this one can. Waits for the slowest."""
        store = self._store
        store.set(f"can {self._rank}", " ".join(map(str, steps)))
        if self._rank == 0:
            told = [set(map(int, store.get(f"can {rank}").split())) for rank in range(self._world_size)]
            step = max(set.intersection(*told), default=0)
            store.set("resume", str(step))
            if step:
                _say(f"all ranks go on after step {step}")
            elif any(told):
                _say("no step is whole in the memory of all hosts: the job begins anew")
            elif os.environ.get("TORCHELASTIC_MAX_RESTARTS") != "0" and any(name in os.environ for name in MARKS):
                _say(SHARED if os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True" else ONE_HOST)
        step = int(store.get("resume"))
        threading.Thread(target=self._decide, args=(step,), name="holdfast-keeping", daemon=True).start()
        return step

    def holds(self, holds: Holds) -> None:
        """This rank is past a step. Never waits, unless the process is about to end."""
        if self._ending:
            threading.Event().wait()  # the saver reads the halves: no further step may overwrite one
        if holds.step > self._past:  # what is said again waits for other hosts, or for the saver
            self._past = holds.step
            self._told.put(holds)

    def _decide(self, due: int) -> None:
        """Of each step that all ranks are past: do all hold what was due then? All take the same steps, in order."""
        sealed, before, saving = due or NO_STEP, NO_STEP, NO_STEP
        try:
            while True:
                holds = self._told.get()
                held, wanted = self._count(holds, held=due in holds.steps)
                sealed = due if held else sealed
                saving = reserved({saving, sealed}, Durability(sealed, due=wanted))
                if self._rank == 0:
                    self._store.delete_key(f"step {before}")  # who has counted this one has done with that
                before, due = holds.step, holds.step + 1
                self.on_keep(Keep(0, holds.step, frozenset({sealed, saving} - {NO_STEP}), sealed, due=wanted))
        except dist.DistError as error:  # whoever had the store has ended: so does the job, or this attempt
            log.info("nothing is known of other ranks any more: %s", error)
            self.on_keep(Keep(0, holds.step, holds.steps, sealed))

    def _count(self, holds: Holds, *, held: bool) -> tuple[bool, int]:
        """Wait until all ranks are past the step. Whether all `held`; from which step rank 0's saver wants one.

        Asks again and again: who waits inside of torch when Python ends takes the process down with him.
        """
        what, due = f"step {holds.step}", min(holds.due, DUE_MOST) + 1 if self._rank == 0 else 0
        counted = self._store.add(what, 1 + (held << RANK_BITS) + (due << 2 * RANK_BITS))
        pause, pause_s = threading.Event(), POLL_FIRST_S
        while counted % (1 << RANK_BITS) < self._world_size:
            pause.wait(pause_s)
            counted, pause_s = self._store.add(what, 0), min(2 * pause_s, POLL_MOST_S)
        due, holders = divmod(counted >> RANK_BITS, 1 << RANK_BITS)
        return holders == self._world_size, due - 1

    # ---- the end ------------------------------------------------------------------------------------

    def _end_in_order(self) -> None:
        """End with the launcher; and on SIGTERM, with which it ends ranks when another is lost, not within a copy.

        The kernel's handler wakes a thread of ours: Python's own waits for the main thread, which may be in a
        collective for ever. A handler of the script's is left as it is.
        """
        reading, writing = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)

        def heard(number: int, frame: FrameType | None) -> None:
            os.write(writing, bytes([number]))  # an event loop may have taken the kernel's handler for itself

        def default() -> None:
            if signal.getsignal(signal.SIGTERM) is heard:
                signal.set_wakeup_fd(-1)
                signal.signal(signal.SIGTERM, signal.SIG_DFL)

        if threading.current_thread() is threading.main_thread() and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
            signal.signal(signal.SIGTERM, heard)
            signal.set_wakeup_fd(writing, warn_on_full_buffer=False)
            os.register_at_fork(after_in_child=default)
            atexit.register(default)  # after the one that waits for the copy, which is registered later
        told = partial(self._await_end, reading, lambda: signal.getsignal(signal.SIGTERM) is heard)
        threading.Thread(target=told, name="holdfast-end", daemon=True).start()

    def _leave(self, process: int) -> None:
        """Have the last committed step in memory, and on disk if that is asked for. Nothing in a child of `process`."""
        if os.getpid() == process:
            self._ending = True
            self.copied(COPY_S)
            if self._saver is not None:
                self._saver.leave(_held_bytes(self._name))

    def _await_end(self, signals: int, ours: Callable[[], bool]) -> None:
        poller = select.poll()
        poller.register(self._launcher, select.POLLIN)
        poller.register(signals, select.POLLIN)
        while True:
            ready = {descriptor for descriptor, _ in poller.poll()}
            if self._launcher in ready:
                os._exit(1)  # orphans do not train
            if signal.SIGTERM in os.read(signals, 4096) and ours():
                break
        self._leave(os.getpid())
        ctypes.CDLL(None).signal(signal.SIGTERM, ctypes.c_void_p(0))
        os.kill(os.getpid(), signal.SIGTERM)


@cache
def _own_store() -> Any:
    """Of a process that has no group."""
    return torch._C._distributed_c10d.HashStore()


def connect(session: Session, device: torch.device, every: int | None = None) -> Foreign | None:
    """The others that this process was started with; None if nobody would go on from its state. Raises ConfigError."""
    launcher, name = launcher_of(os.environ, os.getppid())
    restarts = launcher and os.environ.get("TORCHELASTIC_MAX_RESTARTS") != "0"
    if not session.identity.snapshots or not (restarts or session.identity.checkpoints):
        return None
    if not launcher:  # each rank is a host of its own
        launcher, name = os.getpid(), _job_of(os.getpid(), "")
    if not dist.is_initialized() and session.identity.world_size > 1:
        raise ConfigError("protect() comes after init_process_group(), or start the script with `holdfast run`")
    return Foreign(session, launcher, name, device, every)


def _need_manager(name: str, launcher: int) -> None:
    """Have a snapshot manager on this host that lives as long as the launcher. Raises ConfigError."""
    try:
        SmpClient(name, job=name, token=name, role="admin").close()
        return
    except PeerLost:
        reading, writing = os.pipe2(os.O_CLOEXEC)
    command = [sys.executable, "-m", "holdfast.ckpt.memory.manager", "--socket", name, "--job", name]
    command += ["--token-env", env.TOKEN, "--news-fd", str(writing), "--life-fd", str(launcher), "--ttl", str(LEFT_S)]
    with os.fdopen(reading) as news, deaf_children():
        process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            pass_fds=(writing, launcher),
            env={**os.environ, env.TOKEN: name},  # the kernel vouches for who is who
            start_new_session=True,
        )
        os.close(writing)
        if not news.readline():
            raise ConfigError(f"the snapshot manager did not start: exit code {process.wait()}")


def _held_bytes(name: str) -> int:
    """The size of this host's snapshots; 0 if the manager does not answer."""
    try:
        with SmpClient(name, job=name, token=name, role="admin") as client:
            return client.held_bytes()
    except PeerLost:
        return 0


def _say(line: str) -> None:
    print(f"holdfast: {line}", file=sys.stderr, flush=True)
