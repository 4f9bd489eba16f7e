"""A Trainer's membership in the job: a Session with its own connections to the other ranks."""

import logging
import sys

import torch

from holdfast.proto.messages.rank import Form, Join, WhereAre
from holdfast.proto.messages.stalls import JOB_HUNG

from ..base.device.backend import device_count
from ..base.rank.client import Member
from ..base.rank.config import Identity
from ..base.rank.fault_injection import Injector
from ..base.rank.heartbeat import Lease
from ..base.rank.session import Seat, Session
from .comm.backends import SOCKETS, backends_of, choose_transport, why_through_host
from .comm.communicator import Communicators
from .comm.endpoint import Endpoint
from .comm.group import Group

log = logging.getLogger(__name__)

OWN_GROUP = (
    "this replacement is not connected to the script's own process group, so a collective on that group will fail or "
    "hang: Trainer does not need init_process_group()"
)


class TrainerSession(Session):
    """Its endpoint and communicators last across generations, and each generation has a group over them."""

    def __init__(
        self, identity: Identity, member: Member | None, lease: Lease, injector: Injector, seat: Seat | None = None
    ) -> None:
        super().__init__(identity, member, lease, injector, seat)
        self.transport_note = ""
        """Names the transport unless it is the sockets. All ranks must have the same."""
        self._endpoint = Endpoint(identity.address, identity.rank, identity.token)
        self._communicators: Communicators | None = None
        self._group: Group | None = None
        self._links: tuple[int, ...] = ()  # of the last group
        imported = list(sys.modules)[identity.preloaded :]
        if own := [name for name in imported if name.startswith(f"{__package__}.")]:
            self.notify_agent(imports=own)  # Standbys then have them in advance.

    def use_device(self, device: torch.device) -> None:
        """Choose the transport for a Trainer's tensors, before its first generation. Raises ConfigError."""
        identity = self.identity
        if identity.incarnation and torch.distributed.is_initialized() and identity.places > 1:
            log.warning(OWN_GROUP)
        shared = device.type != "cpu" and identity.local_ranks > device_count()
        name = choose_transport(identity.transport, device, shared_device=shared)
        if name != SOCKETS and identity.places > 1:
            self._communicators = Communicators(backends_of(name, identity.address), device)
            self.transport_note = f" over {name}"
        elif device.type != "cpu" and identity.transport == "auto" and identity.places > 1 and not identity.rank:
            why = why_through_host(shared_device=shared)
            log.warning("tensors travel through host memory, which is slow, because %s", why)

    def goodbye(self, step: int, ledger: int = 0) -> None:
        """Leave the job, and close the connections."""
        super().goodbye(step, ledger)
        if self._group is not None:
            self._group.shut_down()
        self._leave_generation()
        self._endpoint.close()

    def _alone(self, error: BaseException) -> Group:
        if self._group is not None:
            raise error
        self._group = Group(self._endpoint, 1)
        return self._group

    def _leave_generation(self) -> None:
        if self._group is not None:
            self._links = self._group.links
            self._group.close()
            self._group = None

    def _prepare_generation(self, member: Member) -> None:
        generation = self.generation
        if self.reason.startswith(JOB_HUNG):  # An idle connection may be as stuck as the one that hung the job.
            self._links = ()
            if self._communicators is not None:
                self._communicators.discard()
        if self.identity.places > 1:
            self._endpoint.listen()
        self._group = Group(
            self._endpoint,
            generation,
            links=self._links,
            ask=lambda who: member.send(WhereAre(generation, who)),
            communicators=self._communicators,
        )
        member.attach(self._group)
        self.lease.locator.mailbox = self._group.mailbox

    def _with_address(self, join: Join) -> Join:
        end = self._endpoint
        return join.with_trainer(
            address=end.address, address_since=end.address_since, last_form=end.last_form, links=self._links
        )

    def _connect(self, formed: Form, step: int) -> Group | None:
        if formed.solo:
            self._leave_generation()
        elif self._group is not None:
            self.injector.at("build", step)
            self._group.form(formed.ranks, formed.addresses)
        return self._group
