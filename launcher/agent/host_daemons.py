"""Configures and starts the daemons of one host: coordinator, snapshot manager, checkpoint saver and parity service.

services/ defines how each daemon is run and restarted. This module decides which ones the host needs.
"""

import contextlib
import os
import shutil
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

from holdfast.ckpt.saver.interval import NEVER
from holdfast.ckpt.saver.ownership import CLAIMING_HOSTS
from holdfast.ckpt.saver.shared_page import SaverPage
from holdfast.proto import env
from holdfast.proto.errors import ConfigError
from holdfast.proto.lineage import course_in
from holdfast.proto.net.address import join
from holdfast.proto.net.tls.credentials import check_tls, encrypts_transfers

from ..event_log import EventLog, add_late_events
from ..options import JobOptions
from .event_loop import Loop
from .host_spec import Site
from .interfaces import interface_addresses
from .mounts import local_temporary_folder
from .services.checkpoint_options import Saving, mark
from .services.daemons import Coordinator, Protection, SaverProcess, SnapshotManager
from .services.process import LocalJob, Service

FASTEST: Final = "fastest"
INTERFACES: Final = Path("/sys/class/net")
_CARDS: Final = ("device", "bonding")
"""Entries that a bridge or a container's virtual interface lacks, although it reports a speed."""


def choose_interface(names: str, addresses: Mapping[str, str]) -> str:
    """Return the address of the first of the comma-separated interfaces that has one. Raises ConfigError."""
    for name in map(str.strip, names.split(",")):
        if name in addresses:
            return addresses[name]
    raise ConfigError(
        f"{env.PARITY_IFNAME}={names} names no network interface of this host that has an address; choose from "
        f"{', '.join(sorted(addresses))}"
    )


def fastest_address(default: str, addresses: Mapping[str, str], interfaces: Path = INTERFACES) -> str:
    """Return the address of the fastest network card or bond that is up, or `default` unless that one is faster.

    Of equally fast ones it takes the first by name, so that hosts that are alike choose the same network.
    """

    def speed(name: str) -> int:
        with contextlib.suppress(OSError, ValueError):  # An interface that is down has no speed.
            return int((interfaces / name / "speed").read_text())
        return 0

    cards = [name for name in sorted(addresses) if any((interfaces / name / kind).exists() for kind in _CARDS)]
    own = max((speed(name) for name, address in addresses.items() if address == default), default=0)
    best = max(cards, key=speed, default="")
    return addresses[best] if best and speed(best) > max(own, 0) else default


def parity_address(default: str) -> str:
    """The address at which other hosts reach the parity service. Raises ConfigError."""
    if not (names := os.environ.get(env.PARITY_IFNAME)):
        return default
    addresses = interface_addresses()
    if names == FASTEST and (not default or default.startswith("127.") or default == "::1"):
        return default  # The job has no other machine, or does not know its own address yet.
    address = fastest_address(default, addresses) if names == FASTEST else choose_interface(names, addresses)
    if encrypts_transfers() and address != default:
        check_tls(address)
    return address


class HostDaemons:
    """The daemons of this host, and the temporary directory that they share. The constructor starts no process.

    Args:
        job: Name of the job.
        token: The job's secret.
        site: This host's position in the job.
        options: Options of the job.
        saving: Checkpoint settings. `enable_checkpoints` may replace them later.
        label: Distinguishes this host's sockets from those of other hosts on the same machine.
        events: The event log, or None to write it to the temporary directory.
        max_ranks: Number of ranks that the job may grow to.

    Raises:
        ConfigError: The network interface for parity cannot be used.
    """

    def __init__(
        self,
        job: str,
        token: str,
        site: Site,
        options: JobOptions,
        saving: Saving,
        *,
        label: str,
        events: Path | None,
        max_ranks: int,
    ) -> None:
        self._site = site
        self._parity_address = parity_address(site.address) if site.several and options.redundancy != "none" else ""
        self._label = label
        self._parity_socket = f"{job}-protect-{label}" if self._parity_address else ""
        self.saving = saving
        self.local = LocalJob(job, token, Path(tempfile.mkdtemp(prefix="holdfast-", dir=local_temporary_folder())))
        SaverPage.create(self.local.saver_page)
        self._page_file = self.local.saver_page.open("rb")  # held open for restore_directory()
        self.events = events or self.local.directory / "events.jsonl"
        argv = ["--options", options.encoded(), "--world-size", str(site.world_size), "--hosts", str(site.hosts)]
        argv += ["--events", str(self.events), *([] if site.leads else ["--standby"])]
        argv += ["--max-ranks", str(max_ranks), "--local", str(self.local.directory)]
        self.coordinator = Coordinator(self.local, (site.leads and options.bind) or join(site.address, 0), argv)
        self.manager = SnapshotManager(self.local, f"{job}-smp-{label}")
        self.parity_service: Protection | None = None
        self.saver: SaverProcess | None = None
        self.on_folder_lost: Callable[[str], None] = lambda reason: None

    def start_others(self, cleanup: Sequence[Path], on_parity_refused: Callable[[str], None]) -> None:
        """Start the remaining daemons, and wait until all except the checkpoint saver are up.

        Args:
            cleanup: Paths that the snapshot manager removes when it exits, even if the agent is killed.
            on_parity_refused: Called with the reason if the parity service cannot protect this job.
        """
        if self.saving.folder is not None:  # first: it may wait for storage, and a manager without a lease soon exits
            self.saver = self.make_saver(self.saving)
        self.manager.cleanup += cleanup
        self.manager.child.start()
        if self._parity_address:
            self.parity_service = Protection(
                self.local,
                self._parity_socket,
                manager_socket=self.manager.name,
                bind=join(self._parity_address, 0),
                on_refused=on_parity_refused,
            )
        self.manager.child.await_up()
        if self.saver is not None:
            self.saver.child.start()
        if self.parity_service is not None:
            self.parity_service.child.start()
            self.parity_service.child.await_up()
        self.coordinator.child.await_up()

    def watch(self, loop: Loop) -> None:
        """Monitor the daemons from the event loop, which restarts any that die."""
        for service in self._services():
            service.child.watch(loop)

    def pids(self) -> list[int]:
        """Process ids of the daemons."""
        return [service.child.pid for service in self._services()]

    def make_saver(self, saving: Saving) -> SaverProcess:
        """Create a checkpoint saver with these settings, without starting it."""
        site, local = self._site, self.local
        if site.leads and site.several and saving.folder is not None and saving.by_option:
            mark(saving.folder, local.job, local.token)
        host = self._label if site.several else ""
        claims = saving.every != NEVER and site.index < CLAIMING_HOSTS
        saver = SaverProcess(
            local,
            saving,
            manager_socket=self.manager.name,
            world_size=site.world_size,
            events=self.events,
            host=host,
            parity_socket=self._parity_socket,
            launch=os.environ.get(env.SEED, "") if claims else "",
            is_first=site.leads,
        )
        saver.on_folder_lost = lambda reason: self.on_folder_lost(reason)
        return saver

    def enable_checkpoints(
        self, loop: Loop, folder: str, interval: str, compression: str, resume: str, course: str
    ) -> None:
        """Start or redirect the saver for the arguments that the script has passed to protect() (loop thread)."""
        before = self.saving
        self.saving = before.for_script(folder, interval, compression, resume, course_in({env.COURSE: course}))
        if self.saving.folder != before.folder:
            self.log_lineage(self.saving.course.news)
        if self.saver is not None and self.saving != before:
            self.saver.change(self.saving)
        elif self.saver is None:
            self.saver = self.make_saver(self.saving)
            self.saver.child.start()
            self.saver.child.watch(loop)

    def log_lineage(self, events: Sequence[Mapping[str, object]]) -> None:
        """On the first host, record where the launch's state comes from."""
        for event in events if self._site.leads else ():
            EventLog(self.events, stays_open=False).write({**event, "job": self.local.job})

    def stop_s(self) -> float:
        """How long a stop may take, given the time that the last checkpoint took (any thread)."""
        with contextlib.suppress(ConfigError), contextlib.closing(SaverPage(self.local.saver_page)) as page:
            return self.saving.stop_s(page.write_s)
        return self.saving.grace_s

    def follow(self, trainer: int) -> None:
        """Move the saver and the parity service on to the script's next trainer."""
        for part in (self.saver, self.parity_service):
            if part is not None:
                part.follow(trainer)

    def restore_directory(self) -> None:
        """Recreate the temporary directory if it is gone, since cleaners of /tmp remove files after a few days.

        A process that starts later must map the same saver page as the others, so the page is linked, not recreated.
        """
        with contextlib.suppress(OSError):  # the process that needs the page reports the error
            if not self.local.directory.exists():
                self.local.directory.mkdir(0o700)
            if not self.local.saver_page.exists():
                self.local.saver_page.symlink_to(f"/proc/{os.getpid()}/fd/{self._page_file.fileno()}")

    def remove_directory(self) -> None:
        """Remove the temporary directory. Call it after the daemons have exited."""
        try:
            add_late_events(self.events, self.local.directory)
            self._page_file.close()
        finally:
            shutil.rmtree(self.local.directory, ignore_errors=True)

    def _services(self) -> list[Service]:
        services = (self.coordinator, self.manager, self.parity_service, self.saver)
        return [service for service in services if service is not None]
