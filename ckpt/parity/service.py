"""The parity service: its threads, their wiring, and the operations of the control socket.

    watch    copies the manager's listing into Local     digest   creates seal records
    publish  updates the shared page                     encode   computes parity of the newest step
    serve    serves other hosts (thread per connection)  watch-N  follows the inventory of host N
    control  serves the agent and ranks (likewise)              relay    sends the ranks' records

Each thread is owned by one class. Threads share Local, Peers and ParityStore, which have locks, and wake each other
through ChangeCounter. The process exits when its snapshot manager does. It also exits when a thread fails unexpectedly,
because a service that protects nothing must not appear healthy.
"""

import contextlib
import logging
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict
from functools import partial
from typing import Any, Final

from holdfast.proto.errors import HoldfastError, PeerLost, ProtocolViolation, SnapshotError
from holdfast.proto.messages.replacements import Replacements
from holdfast.proto.net.address import split

from ..ipc.handshake import Key
from ..ipc.rpc import WIDE, Call, FrameLimits, LocalAuthenticator, Operations, Server
from ..memory.arena import BUFFERS
from ..memory.client import ManagerClient
from . import windows
from .change_signal import ChangeCounter
from .client import LIMITS
from .early import EarlyRebuilds
from .encode import Duty, Encoder
from .local_snapshots import Local, LocalBuffer
from .options import BLOCK_BYTES, ParityOptions
from .peer_requests import PEERS, PeerService
from .peers import Peers
from .placement.redundancy import Placement
from .rebuild import RebuildCounters, RebuildTurns, SlotRebuild
from .record_relay import RecordRelay
from .replacement_memory import replacement_buffers
from .shared_page import NO_DUTY, ProtectedPageWriter
from .store import ParityStore
from .stripe_reader import Sources

log = logging.getLogger("holdfast.protect")

_MANAGER_S: Final = 10.0
_REBUILD_MAX_S: Final = 86400.0
ROLES: Final = ("agent", "rank", "admin", "saver")
AGENTS: Final = ("agent", "admin")


class ParityService:
    """One host's parity service. Raises PeerLost if there is no snapshot manager."""

    def __init__(
        self,
        manager_socket: str,
        control: socket.socket,
        peers: socket.socket,
        *,
        job: str,
        token: str,
        options: ParityOptions,
    ) -> None:
        self._manager_socket, self._job, self._token, self._options = manager_socket, job, token, options
        self._end = threading.Event()
        self.ended = ""
        self.orderly = True
        self._lock = threading.Lock()
        self._number, self._me = -1, -1
        self._placement: Placement | None = None
        self._addresses: dict[int, str] = {}
        self._changes = ChangeCounter()
        self._local_changes = ChangeCounter(self._changes)
        self._page = ProtectedPageWriter()
        self._watcher = self._client()
        self._local = Local(self._client(), job, self._local_changes)
        key = Key(job, token)
        self._peers = Peers(key, self._changes, options)
        self._store = ParityStore(self._client(), self._local, self._page)
        self._sources = Sources(self._local, self._peers, options, lambda: self._me, self._suspect)
        self._encoder = Encoder(self._sources, self._store, self._changes)
        self._rebuilds = RebuildCounters()
        self._turns = RebuildTurns()
        self._early = EarlyRebuilds(self._sources, self._store, self._turns, self._rebuilding)
        self._peer_service = PeerService(self._local, self._store, suspect=self._suspect, changes=self._local_changes)
        self._relay = RecordRelay(self._peers, self._local, lambda: self._me)
        for_peers = {**self._peer_service.operations, **self._relay.for_peers}
        for_peers["decode"] = PEERS, partial(windows.serve, self._sources)
        for_peers["claim"] = PEERS, self._early.claim
        limits = FrameLimits(WIDE.header_bytes, BLOCK_BYTES)
        patience = {"patience_s": options.serve_s, "idle_s": options.idle_s}
        self._remote = Server(peers, key.welcome, for_peers, limits=limits, **patience)
        doorman = LocalAuthenticator("protector", job, token, ROLES)
        self._control = Server(control, doorman, self._operations(), limits=LIMITS)

    def stop(self, reason: str) -> None:
        """Make run() return. Safe in a signal handler."""
        self.ended = self.ended or reason
        self._end.set()

    def run(self) -> None:
        """Serve until the job or the snapshot manager ends."""
        jobs = {
            "watch": self._watch,
            "digest": self._digest,
            "publish": self._publish,
            "serve": self._remote.run,
            "control": self._control.run,
            "encode": self._encoder.run,
            "relay": self._relay.run,
            "warm": _warm,
        }
        for name, job in jobs.items():
            threading.Thread(target=self._guard, args=(name, job), name=name, daemon=True).start()
        self._end.wait()
        self._encoder.stop()
        self._remote.close()
        self._control.close()
        # Ranks that still map the page must not rely on a service that has exited.
        self._page.store(-1, -1)

    # ---- threads ----------------------------------------------------------------------------------------

    def _guard(self, name: str, job: Callable[[], None]) -> None:
        try:
            job()
        except PeerLost as error:
            self.stop(f"{name}: {error}")
        except BaseException:
            log.exception("the %s thread died", name)
            self.orderly = False
            self.stop(f"the {name} thread died")

    def _watch(self) -> None:
        version = 0
        while not self._end.is_set():
            version, listed = self._watcher.watch(version, self._options.poll_s)
            self._local.refresh(listed)

    def _digest(self) -> None:
        while not self._end.is_set():
            seen = self._local_changes.count
            waiting = self._local.undigested()
            if waiting:
                self._local.make_record(waiting[0])
            else:
                self._local_changes.wait(seen, self._options.poll_s)

    def _publish(self) -> None:
        while not self._end.is_set():
            seen = self._changes.count
            self._store.publish()
            self._page.set_obstacle(self._obstacle())
            self._changes.wait(seen, self._options.poll_s)

    def _obstacle(self) -> str:
        duty = self._encoder.duty
        if duty is not None and duty.stripes and (silent := duty.hosts - {self._me, *self._peers.inventories()}):
            return f"the parity service of host {min(silent)} cannot be reached"
        return self._local.error or self._encoder.error

    def _suspect(self, held: LocalBuffer) -> None:
        """Ask the manager to verify a buffer that a reader found corrupt. The manager marks it if it is damaged."""

        def verify() -> None:
            try:
                with self._client() as client:  # a separate client, because digesting a buffer is slow
                    client.corrupt(held.slot, held.index, held.step)
            except HoldfastError as error:
                log.warning("could not verify slot %d buffer %d: %s", held.slot, held.index, error)

        threading.Thread(target=verify, name="suspect", daemon=True).start()

    def _client(self) -> ManagerClient:
        trainer = self._options.trainer
        return ManagerClient(
            self._manager_socket,
            job=self._job,
            token=self._token,
            role="protector",
            trainer=trainer,
            timeout_s=_MANAGER_S,
        )

    # ---- operations -------------------------------------------------------------------------------------

    def _operations(self) -> Operations:
        return {
            "topology": (AGENTS, self._topology),
            "reserve": (AGENTS, self._reserve),
            "rebuild": (ROLES, self._rebuild),
            "resumed": (ROLES, self._resumed),
            "status": (ROLES, self._status),
            "hosts": (ROLES, self._hosts),
            "keep": (ROLES, self._keep),
            "page": (ROLES, lambda call: call.answer({}, fd=self._page.descriptor())),
            **self._relay.for_ranks,
        }

    def _topology(self, call: Call) -> dict[str, Any]:
        number, me, hosts, placement = _parse_topology(call)
        replacements = _replacements(call.header.get("replacements"))
        with self._lock:
            if number < self._number:
                return {"accepted": False}
            changed = (number, me) != (self._number, self._me) or placement != self._placement
            self._number, self._me = number, me
            self._addresses = hosts
            self._peers.set_hosts({host: address for host, address in hosts.items() if host != me})
            if changed:
                self._apply_placement(placement, me)
            if replacements is not None:
                self._early.follow(replacements)
        return {"accepted": True}

    def _apply_placement(self, placement: Placement | None, me: int) -> None:
        self._placement = placement
        duty = Duty.of(placement, me) if placement is not None else None
        self._local.placement = placement
        self._store.set_placement(placement, me)
        if duty is not None and duty.stripes:
            self._peers.watch(duty.hosts - {me}, duty.slots, duty.placement.number)
        else:
            self._peers.watch((), frozenset(), -1)
        self._encoder.set_duty(duty)
        self._local_changes.bump()
        if duty is not None:
            threading.Thread(target=self._reserve_later, args=(duty.placement, me), daemon=True).start()

    def _reserve_later(self, placement: Placement, me: int) -> None:
        try:
            self._store.reserve(placement, me)
            if sizes := replacement_buffers(placement, me):
                with self._client() as client:
                    client.prepare(sizes)
        except HoldfastError as error:
            self._encoder.error = str(error)
            log.warning("cannot reserve memory for parity: %s", error)

    def _reserve(self, call: Call) -> dict[str, Any]:
        me = call.header.get("me")
        return {"nbytes": self._store.reserve(_placement(call), me if type(me) is int and me >= 0 else self._me)}

    def _rebuild(self, call: Call) -> dict[str, Any]:
        slot, step, buffers = call.integer("slot", 1 << 20), call.integer("step"), call.header.get("buffers")
        wait_s = call.header.get("deadline_s")
        if not isinstance(buffers, list) or not buffers or any(type(h) is not int or h not in (0, 1) for h in buffers):
            raise ProtocolViolation("buffers must be a list of 0 and 1", buffers=repr(buffers)[:40])
        if not isinstance(wait_s, (int, float)) or not 0 < wait_s < _REBUILD_MAX_S:
            raise ProtocolViolation("deadline_s must be a number of seconds", deadline_s=repr(wait_s)[:40])
        try:
            with self._rebuilding(slot, step, call.integer("partition"), buffers, wait_s) as rebuild:
                if (rebuilt := self._early.take(rebuild)) is not None:
                    return asdict(rebuilt)
                with self._turns.turn(rebuild):
                    return asdict(rebuild.run())
        except PeerLost as error:
            raise SnapshotError(error.message, **error.fields) from error

    @contextlib.contextmanager
    def _rebuilding(
        self, slot: int, step: int, partition: int, buffers: Sequence[int] = BUFFERS, wait_s: float = _REBUILD_MAX_S
    ) -> Iterator[SlotRebuild]:
        with self._client() as client:
            yield SlotRebuild(
                self._sources,
                self._store,
                client,
                self._rebuilds,
                slot=slot,
                step=step,
                partition=partition,
                buffers=buffers,
                deadline=time.monotonic() + wait_s,
                await_new_host=self._early.await_new_host,
            )

    def _resumed(self, call: Call) -> dict[str, Any]:
        self._early.end(call.integer("slot"))
        return {}

    def _hosts(self, call: Call) -> dict[str, Any]:
        with self._lock:
            return {"number": self._number, "me": self._me, "hosts": list(self._addresses.items())}

    def _keep(self, call: Call) -> dict[str, Any]:
        self._store.keep = call.integer("step")
        self._changes.bump()
        return {}

    def _status(self, call: Call) -> dict[str, Any]:
        with self._lock:
            placement = self._placement
        duty = self._encoder.duty
        protected = self._store.protected() if duty is not None and duty.stripes else NO_DUTY
        newest = max(self._encoder.steps(duty), default=-1) if duty is not None else -1
        errors = (self._encoder.error, self._local.error)
        status = {
            "protected": protected,
            "newest": newest,
            "lag": max(0, newest - protected) if newest >= 0 else 0,
            "everywhere": self._encoder.everywhere(placement.number, protected) if placement is not None else False,
            "keep": self._store.keep,
            "tolerance": self._tolerance(duty, protected) if duty is not None else -1,
            "counters": {"encoded_bytes": self._encoder.encoded_bytes, **asdict(self._rebuilds)},
            "error": next((error for error in errors if error), ""),
            "errors": dict(zip(("encode", "digest"), errors, strict=True)),
        }
        return {"status": status}

    def _tolerance(self, duty: Duty, step: int) -> int:
        """The fewest spare shards that are known to exist at `step`, of the stripes with parity on this host."""
        placement = duty.placement
        known = self._peers.inventories()
        data = {slot for inventory in known.values() for slot, at in inventory.slots if at == step}
        data |= {held.slot for held in self._local.sealed() if held.step == step}
        parity = {host for host, inventory in known.items() if (placement.number, step) in inventory.parity}
        parity |= {self._me} if self._store.find(placement.number, step) is not None else set()
        stripes = (placement.stripes[number] for number, _ in duty.stripes)
        spare = (sum(host in parity for host in s.parity) - sum(c.slot not in data for c in s.data) for s in stripes)
        return min(spare, default=-1)


def _warm() -> None:
    """Load the codec before it is needed. Loading takes longer than the rest of the service's start-up."""
    from . import erasure

    erasure.engine()


def _parse_topology(call: Call) -> tuple[int, int, dict[int, str], Placement | None]:
    number, me, hosts = call.integer("number"), call.integer("me", 1 << 20), call.header.get("hosts")
    if not isinstance(hosts, dict):
        raise ProtocolViolation("the topology has no hosts")
    addresses = {}
    for name, address in hosts.items():
        try:
            valid = name.isdigit() and split(address)[1] > 0
        except ValueError, AttributeError:
            valid = False
        if not valid:
            raise ProtocolViolation("invalid host number or address", host=name[:20], address=str(address)[:60])
        addresses[int(name)] = str(address)
    return number, me, addresses, _placement(call) if call.header.get("placement") is not None else None


def _replacements(value: Any) -> Replacements | None:
    if value is None:
        return None
    try:
        hosts = {int(slot): int(host) for slot, host in value["hosts"].items()}
        return Replacements(**value | {"hosts": hosts, "decoded": tuple(value["decoded"])})
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        raise ProtocolViolation("malformed replacements", reason=repr(error)) from error


def _placement(call: Call) -> Placement:
    text = call.header.get("placement")
    if not isinstance(text, str):
        raise ProtocolViolation("the placement must be a JSON string")
    return Placement.from_json(text)
