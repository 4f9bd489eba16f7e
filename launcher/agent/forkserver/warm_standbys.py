"""Warm standbys: for each local rank, a process that has run the script up to protect() alone, and waits there.

    standby ── first assignment ──▶ runs the setup from the rank's record ──▶ "warm" ── second assignment ──▶ a rank

The coordinator learns which ranks have one that is ready, and orders a warm restart only if all ranks do. A standby
that fails is not replaced until the next recovery. Until it becomes a rank, its output goes to a private file.

A standby runs at a lower priority only with CAP_SYS_NICE or `ulimit -e 20`, and not where Linux schedules by session.
The memory that is logged for it omits the GPU's: a context, the weights, DDP's buckets, and activations while
compiling.
"""

import contextlib
import os
import re
import resource
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

from holdfast.proto import env
from holdfast.proto.log import job_log
from holdfast.proto.units import format_size
from holdfast.runtime.base.repeat import setup

from ...messages import WarmRanks
from ...processes import AdoptedProcess, RankHandler
from ..event_loop import Loop
from .run_script import Assignment
from .standby_pool import Standby

BACKGROUND_NICE: Final = 10
KILL_FIRST: Final = "1000"
"""The oom_score_adj of a standby: if memory runs out, the kernel should not kill a rank."""
LAYOUT: Final = ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_RANK")
"""A standby can become only a rank that has the same values of these variables."""
LOG_TAIL_BYTES: Final = 4096
_CAP_SYS_NICE: Final = 23


@dataclass(slots=True)
class _Warm:
    standby: Standby
    environment: Mapping[str, str]
    log: Path
    ready: bool = False

    @property
    def rank(self) -> int:
        return int(self.environment["RANK"])


class WarmStandbys:
    """The warm standbys of one host, by local rank. Except for `close`, its methods are called by the loop thread.

    Args:
        loop: The agent's event loop.
        report: Tells the coordinator which standbys are ready.
    """

    def __init__(self, loop: Loop, report: Callable[[WarmRanks], None]) -> None:
        self._loop, self._report = loop, report
        self._held: dict[int, _Warm] = {}
        self._failed: set[int] = set()
        self._announced = False

    @property
    def pids(self) -> list[int]:
        """Process ids of the standbys."""
        return [one.standby.pid for one in list(self._held.values())]

    def has(self, local_rank: int) -> bool:
        """Whether this local rank has a standby, ready or not."""
        return local_rank in self._held

    def wants(self, local_rank: int) -> bool:
        """Whether a standby should be prepared for this local rank."""
        return local_rank not in self._held and local_rank not in self._failed

    def prepare(self, local_rank: int, standby: Standby, assignment: Assignment) -> None:
        """Make `standby` run the setup of the rank that `assignment` describes."""
        log = Path(assignment.environment[env.SETUP_RECORDS], f"standby-{local_rank}.log")
        environment = {**assignment.environment, env.SETUP_ALONE: "1"}
        # A failed setup must not leave an error file, which torch would report as the rank's.
        first = replace(assignment, environment={**environment, "TORCHELASTIC_ERROR_FILE": ""}, waits=True)
        _set_priority(standby.pid, background=True)
        try:
            log.unlink(missing_ok=True)
            standby.send(first, stdout=str(log), stderr=str(log))
        except OSError:
            standby.discard()
            return
        self._held[local_rank] = _Warm(standby, environment, log)
        self._loop.watch(standby.socket.fileno(), partial(self._on_message, local_rank))

    def promote(self, local_rank: int, assignment: Assignment, *, stdout: str, stderr: str) -> RankHandler | None:
        """Make the local rank's standby a rank, as soon as it reaches protect(). None if it has no suitable one."""
        self._failed.discard(local_rank)
        if local_rank not in self._held:
            return None
        warm = self._remove(local_rank)
        if any(warm.environment.get(name) != assignment.environment.get(name) for name in LAYOUT):
            warm.standby.discard()
            return None
        _set_priority(warm.standby.pid, background=False)
        return warm.standby.become(local_rank, assignment, stdout=stdout, stderr=stderr)

    def discard(self) -> None:
        """Kill all standbys, because the ranks run their setup together again and replace the records."""
        if self._held and not self._failed:
            why = "are not ready yet" if self._ready() != list(self._held.values()) else "do not cover the new ranks"
            job_log.warning(f"the ranks run the script's setup again, because the warm standbys {why}")
        self._failed.clear()
        for local_rank in list(self._held):
            self._remove(local_rank).standby.discard()

    def close(self) -> None:
        """Kill all standbys (any thread, once the loop has stopped)."""
        while self._held:
            self._held.popitem()[1].standby.discard()

    def _ready(self) -> list[_Warm]:
        return [one for one in self._held.values() if one.ready]

    def _remove(self, local_rank: int) -> _Warm:
        warm = self._held.pop(local_rank)
        self._loop.unwatch(warm.standby.socket.fileno())
        if warm.ready:
            self._report(WarmRanks())
        return warm

    def _on_message(self, local_rank: int) -> None:
        warm = self._held[local_rank]
        with contextlib.suppress(OSError):
            if warm.standby.socket.recv(64):
                warm.ready = True
                self._report_if_complete()
                return
        self._remove(local_rank).standby.discard()
        if not self._failed:
            why = _last_line(warm.log) if AdoptedProcess(warm.standby.pid).wait() > 0 else "it was killed or exited"
            if where := setup.failure_of(warm.standby.pid, str(warm.log.parent)).partition(": ")[0]:
                why += f" (the setup failed when repeated: {where})"
            job_log.warning(
                f"rank {warm.rank} has no warm standby, so the next recovery runs the script's setup: {why}"
            )
        self._failed.add(local_rank)

    def _report_if_complete(self) -> None:
        ready = self._ready()
        if len(ready) < len(self._held) or self._failed:
            return
        nbytes = sum(_private_bytes(one.standby.pid) for one in ready)
        world_size = int(ready[0].environment["WORLD_SIZE"])
        self._report(WarmRanks(tuple(sorted(one.rank for one in ready)), world_size, nbytes))
        if not self._announced:
            self._announced = True
            job_log.info(f"warm standbys are ready for {len(ready)} ranks and use {format_size(nbytes)} of host memory")


def _set_priority(pid: int, *, background: bool) -> None:
    """Lower a process's priority, or restore it. Its nice value changes only if this user may change it back."""
    own = os.getpriority(os.PRIO_PROCESS, 0)
    limit = resource.getrlimit(resource.RLIMIT_NICE)[0]
    reversible = limit == resource.RLIM_INFINITY or 20 - limit <= own or _has_nice_capability()
    with contextlib.suppress(OSError):
        score = KILL_FIRST if background else Path("/proc/self/oom_score_adj").read_text()
        Path(f"/proc/{pid}/oom_score_adj").write_text(score)
    if reversible:
        with contextlib.suppress(OSError):
            os.setpriority(os.PRIO_PGRP, pid, min(19, own + BACKGROUND_NICE) if background else own)


def _has_nice_capability() -> bool:
    found = re.search(r"^CapEff:\s*(\w+)", Path("/proc/self/status").read_text(), re.M)
    in_first_namespace = Path("/proc/self/uid_map").read_text().split() == ["0", "0", str(2**32 - 1)]
    return found is not None and in_first_namespace and bool(int(found[1], 16) >> _CAP_SYS_NICE & 1)


def _private_bytes(pid: int) -> int:
    """The memory that a process has written and shares with no other."""
    with contextlib.suppress(OSError):
        if found := re.search(r"^Private_Dirty:\s*(\d+)", Path(f"/proc/{pid}/smaps_rollup").read_text(), re.M):
            return int(found[1]) << 10
    return 0


def _last_line(log: Path) -> str:
    with contextlib.suppress(OSError), log.open("rb") as file:
        file.seek(max(0, log.stat().st_size - LOG_TAIL_BYTES))
        lines = file.read().decode(errors="replace").splitlines()
        errors = [line for line in lines if re.match(r"(\[rank\d+\]: )?[\w.]+: ", line)]
        return re.sub(r"^(\[rank\d+\]: )?([\w.]+\.NotRecorded: )?", "", (errors or lines or ["it failed"])[-1])
    return "it failed"
