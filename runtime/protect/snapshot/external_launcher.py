"""protect() without `holdfast run`: torchrun, accelerate or srun starts the ranks, and restarts all if one dies.

    launcher on this host ◀─ watches ─ snapshot manager: started by the first local rank, exits with the launcher
        └── ranks ═══ torch's store ═══ which step can all ranks resume from? has each step been snapshotted by all?

There is no agent and no coordinator, so the ranks agree through counters in the store. Snapshots stay on their own
host, so a replica shares the copying only with local replicas. Lost hosts and hung ranks are not handled; they need
`holdfast run`. Invariants:

* Neither the snapshots nor the ranks outlive the launcher by more than the time of a final checkpoint.
* A snapshot is overwritten only after a newer one is complete on all ranks.
"""

import atexit
import contextlib
import hashlib
import logging
import os
import secrets
import select
import signal
import subprocess
import threading
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from functools import cache
from pathlib import Path
from queue import SimpleQueue
from typing import Any, Final

import torch
import torch.distributed as dist
from torch.distributed import PrefixStore

from holdfast.ckpt.ipc.launch import SNAPSHOT_MANAGER, NewsPipe, manager_arguments, module_command, start_daemon
from holdfast.ckpt.memory.budget import PARITY_SLOT
from holdfast.ckpt.memory.client import ManagerClient
from holdfast.ckpt.memory.table import HEADER_BYTES
from holdfast.proto.errors import ConfigError, PeerLost
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lease import PAGE_BYTES, LeasePage
from holdfast.proto.linux import ProcessHandle
from holdfast.proto.log import terminal
from holdfast.proto.messages.rank import RetentionDecision, SnapshotReport
from holdfast.proto.messages.replicas import DIFFER, ReplicaSums
from holdfast.proto.recovery.durability import Durability, decide_retention, reserved

from ...base import torch_compat
from ...base.rank.fault_injection import Injector
from ...base.rank.fork_hooks import install_fork_hooks
from ...base.rank.session import Session
from ...base.rank.shutdown import DeferredSignals, die_of
from ...base.repeat import launch
from .checkpointing import CheckpointRequest, SharedSaver

log = logging.getLogger(__name__)

MARKS: Final = ("TORCHELASTIC_RUN_ID", "SLURM_STEP_ID")
"""Variables that restarting launchers set for their ranks but not for themselves, innermost launcher first."""
LEFT_S: Final = 3600
"""How long the snapshot manager stays without clients. It is generous because a rendezvous may be slow."""
COPY_S: Final = 10.0
POLL_FIRST_S: Final = 0.0005
POLL_MOST_S: Final = 0.05
RANK_BITS: Final = 16
DUE_MOST: Final = 1 << 30
"""One 63-bit counter per step packs the ranks past it, the ranks that hold it, and the due checkpoint step."""
ONE_HOST: Final = (
    "if a process dies, all ranks resume from this host's memory; recovery from lost hosts and hung ranks requires "
    "`holdfast run`"
)
SHARED: Final = (
    "torchrun cannot restart ranks with its current options (pytorch issue 135712): pass --rdzv-backend c10d and set "
    "TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1"
)


def launcher_of(environment: Mapping[str, str], parent: int, proc: Path = Path("/proc")) -> tuple[int, str]:
    """Find the launcher of this rank, looking through any wrapper programs above `parent`, its parent process.

    Returns the launcher's PID and the job's name on this host, or (0, "") if there is no launcher. The name is unique
    to this launch, and every local rank derives the same one without communication.
    """
    mark = next((name for name in MARKS if name in environment), "")
    while mark and parent and _has(proc / str(parent) / "environ", mark):
        parent = int(_stat(proc, parent)[1])
    if not mark or not parent:
        return 0, ""
    return parent, _job_of(parent, environment[mark], proc)


def _job_of(launcher: int, mark: str, proc: Path = Path("/proc")) -> str:
    # Containers may share socket names while having separate PID namespaces.
    born, numbers = _stat(proc, launcher)[19], os.readlink(proc / "self" / "ns" / "pid")
    job = repr((os.getuid(), mark, launcher, born, numbers))
    return "holdfast-" + hashlib.sha256(job.encode()).hexdigest()[:32]


def _has(environ: Path, name: str) -> bool:
    try:
        return any(item.startswith(f"{name}=".encode()) for item in environ.read_bytes().split(b"\0"))
    except PermissionError:  # another user's process, so not one of this job's
        return False


def _stat(proc: Path, process: int) -> list[str]:
    """Return the fields of /proc/PID/stat after the name (state, parent, ...), which may contain any character."""
    return (proc / str(process) / "stat").read_text().rpartition(")")[2].split()


class ExternalLauncher:
    """Coordinates a rank with its peers under an external launcher. Call it from the main thread only."""

    def __init__(
        self, session: Session, launcher: int, name: str, device: torch.device, disk: CheckpointRequest
    ) -> None:
        """Meet the other ranks. `disk` applies if the identity has a checkpoint folder. Raises ConfigError."""
        self.copied: Callable[[float], bool] = lambda patience_s: True
        """Waits up to the given time for the copy in progress, and returns whether it is complete."""
        self.on_retention: Callable[[RetentionDecision], None] = lambda decision: None
        self._launcher, self._name = ProcessHandle(launcher), name
        grouped = dist.is_initialized()
        self._rank, self._world_size = (dist.get_rank(), dist.get_world_size()) if grouped else (0, 1)
        store: Any = torch_compat.world_store() if grouped else _own_store()
        if store.add(f"holdfast {name} {os.getpid()}", 1) > 1:
            raise ConfigError(
                "protect() was already called: pass all modules, optimizers and other objects in one call"
            )
        install_fork_hooks()
        launch.begin(name)
        # The store of torchrun's agent still has the keys of earlier attempts, so each attempt uses a random prefix.
        attempt = torch.tensor([secrets.randbits(62)], device=device)
        if grouped:
            dist.broadcast(attempt, 0)
        # A client of its own does not queue behind another thread's wait.
        self._store = PrefixStore(f"holdfast {attempt.item()}", store.clone())
        number = self._store.add(name, 1)
        self._store.set(f"{name} {number}", str(self._rank))
        if number == 1:
            _need_manager(name, launcher)
        if grouped:
            dist.all_reduce(attempt)  # barrier: every rank has registered its host
        here = range(1, self._store.add(name, 0) + 1)
        self.near: Final = frozenset(int(self._store.get(f"{name} {number}")) for number in here)
        """The ranks on this host."""
        session.identity = replace(session.identity, rank=self._rank, world_size=self._world_size)
        session.identity = replace(session.identity, job=name, manager_socket=name, token=name)
        if session.injector.faults:
            session.injector = Injector(self._rank, session.injector.faults, self._lasting_page(name))
        self._reports: SimpleQueue[SnapshotReport | ReplicaSums] = SimpleQueue()
        self._past = NO_STEP
        self._every = 0
        self._ending = False
        self._saver: SharedSaver | None = None
        if session.identity.checkpoints:
            if number == 1:
                run = f"{attempt.item() % (1 << 62):016x}" if len(self.near) < self._world_size else ""
                self._saver = SharedSaver.start(session.identity, disk, run)
                self._store.set(f"{name} saver", self._saver.address)
            self._saver = self._saver or SharedSaver(self._store.get(f"{name} saver").decode())
            session.identity = replace(session.identity, saver=self._saver.page)
        self._end_in_order()
        atexit.register(self._leave, os.getpid())

    def _lasting_page(self, name: str) -> LeasePage:
        """Return a lease page that survives restarts, to record which scripted faults have fired."""
        with ManagerClient(name, job=name, token=name, role="rank", trainer=1) as client:
            mapped = client.arena(PARITY_SLOT - 1 - self._rank, 0, HEADER_BYTES + PAGE_BYTES)
        return LeasePage(memoryview(mapped.buffer.memory)[HEADER_BYTES:])

    # ---- the resume step and snapshot retention ------------------------------------------------------

    def resume_step(self, steps: Collection[int]) -> int:
        """Return the newest step that all ranks can restore, or 0. `steps` are this rank's. Waits for all ranks."""
        store = self._store
        store.set(f"can {self._rank}", " ".join(map(str, steps)))
        if self._rank == 0:
            offered = [set(map(int, store.get(f"can {rank}").split())) for rank in range(self._world_size)]
            step = max(set.intersection(*offered), default=0)
            store.set("resume", str(step))
            if step:
                _notify(f"all ranks resume after step {step}")
            elif any(offered):
                _notify("no snapshot is complete on all hosts; restarting from step 0")
            elif os.environ.get("TORCHELASTIC_MAX_RESTARTS") != "0" and any(name in os.environ for name in MARKS):
                _notify(SHARED if os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True" else ONE_HOST)
        step = int(store.get("resume"))
        threading.Thread(target=self._collect, args=(step,), name="holdfast-keeping", daemon=True).start()
        return step

    def send(self, snapshot_report: SnapshotReport | ReplicaSums) -> None:
        """Report checksums (any thread), or that this rank is past a step. That blocks if the process is exiting."""
        if isinstance(snapshot_report, ReplicaSums):
            self._reports.put(snapshot_report)
            return
        if self._ending:
            threading.Event().wait()  # the saver is reading the buffers, so no further step may overwrite one
        if snapshot_report.step > self._past:  # a repeated report only waits for other hosts or for the saver
            self._past = snapshot_report.step
            self._reports.put(snapshot_report)

    def _collect(self, due: int) -> None:
        """Deliver a retention decision once all ranks are past a step. All ranks see the same steps in order."""
        sealed, before, saving = due or NO_STEP, NO_STEP, NO_STEP
        snapshot_report = SnapshotReport(0, NO_STEP, frozenset())
        differ = False
        sums: dict[str, int] = {}  # the step of each key that this rank has compared
        mixed: set[int] = set()
        try:
            while True:
                snapshot_report = self._next_report(sums, mixed)
                held, wanted = self._count(snapshot_report, held=due in snapshot_report.steps - mixed)
                for key in [key for key, step in sums.items() if step <= snapshot_report.step]:
                    self._store.delete_key(key)
                    del sums[key]
                sealed = due if held else sealed
                durability = Durability(
                    sealed, due=wanted, every=self._store.add("every", 0) if snapshot_report.every else 0
                )
                saving = reserved({saving, sealed}, durability)
                if self._rank == 0:
                    # every rank that counted this step is done with the previous one
                    self._store.delete_key(f"step {before}")
                before, due = snapshot_report.step, snapshot_report.step + 1
                differ = differ or (self._world_size > 1 and self._store.add("differ", 0) > 0)
                decision = decide_retention({saving, sealed}, snapshot_report.step, durability)
                self.on_retention(replace(decision, replicas_differ=differ))
        except dist.DistError as error:  # the store's host process has exited, so the job or this attempt is ending
            log.info("lost contact with the other ranks: %s", error)
            self.on_retention(RetentionDecision(0, snapshot_report.step, snapshot_report.steps, sealed))

    def _next_report(self, sums: dict[str, int], mixed: set[int]) -> SnapshotReport:
        """Wait for the next report of a step, and meanwhile compare checksums with the first of their groups."""
        while isinstance(report := self._reports.get(), ReplicaSums):
            for group, checksum in report.sums.items():
                key = f"sum {report.step} {group}"
                sums[key] = report.step
                if int(self._store.compare_set(key, "", str(checksum))) == checksum:
                    continue
                if report.is_shared:
                    mixed.add(report.step)
                if self._store.add("differ", 1) == 1:
                    _notify(DIFFER.format(step=report.step))
        return report

    def _count(self, snapshot_report: SnapshotReport, *, held: bool) -> tuple[bool, int]:
        """Wait until all ranks are past the step. Returns whether all `held` it, and rank 0's due checkpoint step.

        This polls, because a thread blocked in torch at interpreter exit crashes the process.
        """
        what, due = f"step {snapshot_report.step}", min(snapshot_report.due, DUE_MOST) + 1 if self._rank == 0 else 0
        if self._rank == 0 and snapshot_report.every != self._every:  # rank 0 proposes the interval for all
            self._every = self._store.add("every", snapshot_report.every - self._every)
        counted = self._store.add(what, 1 + (held << RANK_BITS) + (due << 2 * RANK_BITS))
        pause, pause_s = threading.Event(), POLL_FIRST_S
        while counted % (1 << RANK_BITS) < self._world_size:
            pause.wait(pause_s)
            counted, pause_s = self._store.add(what, 0), min(2 * pause_s, POLL_MOST_S)
        due, holders = divmod(counted >> RANK_BITS, 1 << RANK_BITS)
        return holders == self._world_size, due - 1

    # ---- shutdown-----------------------------------------------------------------------------------

    def _end_in_order(self) -> None:
        """Exit when the launcher does, and finish the copy in progress before dying of SIGTERM.

        A launcher sends SIGTERM to the surviving ranks when one is lost. A separate thread handles it, because the
        main thread may be blocked in a collective forever.
        """
        reading, writing = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        # The callback writes to the pipe too, because an event loop may have replaced the wakeup descriptor.
        handler = DeferredSignals(lambda number: os.write(writing, bytes([number])))
        handler.install([signal.SIGTERM], wakeup_fd=writing)
        atexit.register(handler.uninstall)  # runs after the wait for the copy, which is registered later
        threading.Thread(target=self._await_end, args=(reading, handler), name="holdfast-end", daemon=True).start()

    def _leave(self, process: int) -> None:
        """Finish the snapshot of the last committed step, and its checkpoint if enabled. No-op in a forked child."""
        if os.getpid() == process:
            self._ending = True
            self.copied(COPY_S)
            if self._saver is not None:
                self._saver.leave(_held_bytes(self._name))

    def _await_end(self, signals: int, handler: DeferredSignals) -> None:
        poller = select.poll()
        poller.register(self._launcher, select.POLLIN)
        poller.register(signals, select.POLLIN)
        while True:
            ready = {descriptor for descriptor, _ in poller.poll()}
            if self._launcher.fileno() in ready:
                os._exit(1)  # an orphaned rank must not keep training
            if signal.SIGTERM in os.read(signals, 4096) and handler.handles(signal.SIGTERM):
                break
        self._leave(os.getpid())
        die_of(signal.SIGTERM)


@cache
def _own_store() -> Any:
    """Return the store of a process that has no process group."""
    return dist.HashStore()


def own_launch() -> str:
    """An ID of the launch that this rank belongs to, which is the same on its host."""
    return launcher_of(os.environ, os.getppid())[1] or _job_of(os.getpid(), "")


def connect(session: Session, device: torch.device, disk: CheckpointRequest | None = None) -> ExternalLauncher | None:
    """Connect to the other ranks, or return None if nothing would resume from this state. Raises ConfigError."""
    launcher, name = launcher_of(os.environ, os.getppid())
    restarts = launcher and os.environ.get("TORCHELASTIC_MAX_RESTARTS") != "0"
    if not session.identity.snapshots or not (restarts or session.identity.checkpoints):
        return None
    if not launcher:  # treat each rank as a separate host
        launcher, name = os.getpid(), _job_of(os.getpid(), "")
    if not dist.is_initialized() and session.identity.world_size > 1:
        raise ConfigError("call protect() after init_process_group(), or start the script with `holdfast run`")
    return ExternalLauncher(session, launcher, name, device, disk or CheckpointRequest())


def _need_manager(name: str, launcher: int) -> None:
    """Ensure that this host has a snapshot manager that lives as long as the launcher. Raises ConfigError."""
    with contextlib.suppress(PeerLost):
        ManagerClient(name, job=name, token=name, role="admin").close()
        return
    with contextlib.closing(NewsPipe()) as news:
        process = start_daemon(
            module_command(SNAPSHOT_MANAGER),
            manager_arguments(name, ttl_s=LEFT_S, life_pid=launcher),
            job=name,
            token=name,  # no secret is needed: the kernel identifies the user of each local client
            news=news,
            stdin=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        if not news.wait():
            raise ConfigError(f"the snapshot manager did not start: exit code {process.wait()}")


def _held_bytes(name: str) -> int:
    """Return the size of this host's snapshots, or 0 if the manager does not answer."""
    try:
        with ManagerClient(name, job=name, token=name, role="admin") as client:
            return client.held_bytes()
    except PeerLost:
        return 0


def _notify(line: str) -> None:
    terminal.warning(line)
