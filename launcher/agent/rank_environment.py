"""The environment variables that Holdfast adds to torchrun's for every rank of a host."""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from typing import Final

from holdfast.ckpt.ipc.sockets import interface_of
from holdfast.proto import env

from ..option_table import rank_variables
from .host_daemons import HostDaemons
from .host_spec import Site
from .memory_dir.folder import MemoryFolder
from .run_context import LocalRun

GLOO: Final = "GLOO_SOCKET_IFNAME"


@dataclass(frozen=True, slots=True, kw_only=True)
class RankEnvironment:
    """Builds the variables from the current state of the run and of the host's daemons."""

    job: str
    token: str = field(repr=False)
    agent_socket: str
    max_ranks: int
    run: LocalRun
    site: Site
    daemons: HostDaemons

    def variables(self, incarnation: int, coordinator: str, memory: MemoryFolder | None) -> dict[str, str]:
        """The variables for ranks that start now. `coordinator` is the leader's address."""
        options, site, daemons = self.run.options, self.site, self.daemons
        variables = {
            env.JOB: self.job,
            env.TOKEN: self.token,
            env.AGENT: self.agent_socket,
            env.COORDINATOR: coordinator,
            env.INCARNATION: str(incarnation),
            env.FAULTS: options.faults,
            env.RUN_DIR: str(self.run.folder or ""),
            **options.recovering.environment(),
            **rank_variables(options),
            env.ADDRESS: site.address,
            env.HOST: str(site.index),
            env.HOST_LEASE: str(options.host_lease_s),
        }
        # By default Gloo resolves the host's own name, which may be 127.0.1.1 or, in a one-host job, a public address.
        if (site.several or self.run.local) and GLOO not in os.environ and (interface := interface_of(site.address)):
            variables[GLOO] = interface
        if daemons.parity_service is not None:
            variables[env.PARITY_SERVICE] = daemons.parity_service.name
        variables[env.SNAPSHOT_MANAGER] = daemons.manager.name
        variables[env.SAVER] = str(daemons.saver_page)
        if daemons.saver is not None:
            variables[env.CHECKPOINTS] = str(daemons.saving.folder)
        if daemons.saving.resume is not None:
            variables[env.RESUME] = daemons.saving.encoded_resume()
        if memory is not None:
            variables[env.MEMORY] = str(memory.path)
        variables[env.SETUP_RECORDS] = str(daemons.directory)
        if self.run.handover:
            variables[env.HANDOVER] = self.run.handover
        if self.max_ranks > site.world_size:
            variables[env.MAX_RANKS] = str(self.max_ranks)
        return variables
