"""Runs a host that arrives while the job is already running: a spare, or a lost host that has come back.

    --spare, --join, or a job at the rendezvous ──▶ host without ranks ──▶ Adopt: ranks of a lost host ──▶ end of job

torchrun's rendezvous is complete by then and would keep the host waiting forever, so torch's agent is not used. Ranks
are started with the environment that torchrun would give them. The coordinator decides which host gets which rank.
"""

import argparse
import os
import time
from typing import Any, Final

from holdfast.proto import env
from holdfast.proto.errors import ConfigError, PeerLost, TryAgain
from holdfast.proto.log import job_log
from holdfast.proto.net.tls.credentials import check_accepted

from ..coordinator_client import ControlClient
from .host import HostServices
from .host_spec import Site
from .ranks.spawner import Program, may_fork, python_argv
from .rendezvous.admission import Admission
from .rendezvous.bootstrap import Bootstrap, own_address, running
from .rendezvous.store_deadlines import join_timeout_s
from .run_context import LocalRun
from .torch_compat import SIGNALS, numa_options

POLL_S: Final = 0.1
WAIT_S: Final = 1.0
JOIN_S: Final = 10.0
WELCOME_S: Final = 15.0


def serve_as_spare(arguments: argparse.Namespace, run: LocalRun) -> bool:
    """Serve a running job until it ends. Returns False if there is none, so that this host should start one."""
    from torch.distributed.run import parse_min_max_nnodes

    several = parse_min_max_nnodes(arguments.nnodes)[1] > 1 and not run.local
    timeout_s = join_timeout_s(arguments.rdzv_backend, arguments.rdzv_conf)
    if arguments.join:
        bootstrap = _ask(arguments.join, run.admission)
    elif arguments.spare:
        bootstrap = _await_job(run.options.endpoint, run.admission, timeout_s)
    elif several and (found := running(run.options.endpoint, run.admission, timeout_s=timeout_s)) is not None:
        bootstrap = found
    else:
        return False
    serve(arguments, run, bootstrap)
    return True


def _await_job(endpoint: str, admission: Admission, timeout_s: float) -> Bootstrap:
    logged = False
    while (found := running(endpoint, admission, spare=True, timeout_s=timeout_s)) is None:
        if not logged:
            job_log.info(f"this spare is waiting for a job at the rendezvous {endpoint}")
            logged = True
        time.sleep(WAIT_S)
    return found


def _ask(coordinator: str, admission: Admission) -> Bootstrap:
    if admission.secret.origin != "given":
        raise ConfigError(f"--join needs {env.TOKEN} or --token-file, the secret with which the job was started")
    token = admission.token
    check_accepted(coordinator)
    try:
        with ControlClient(coordinator, token) as client:
            state = client.status(JOIN_S, wait=True)  # it may be about to take over
    except PeerLost as error:
        raise ConfigError(f"--join: no coordinator answers at {coordinator} to this secret: {error}") from None
    if state.get("standby"):
        raise ConfigError(
            f"--join: the coordinator at {coordinator} is not the leader; holdfast status shows the leader"
        )
    known = {name: state[name] for name in ("world_size", "max_ranks", "tls_options", "seed")}
    return Bootstrap(state["job"], token, coordinator, coordinator, **known)


def serve(arguments: argparse.Namespace, run: LocalRun, bootstrap: Bootstrap) -> None:
    """Run as a spare until the job ends. If the job does not finish successfully, raise the error that ended it."""
    from torch.distributed.elastic.multiprocessing.api import SignalException
    from torch.distributed.run import config_from_args

    config, entrypoint, argv = config_from_args(arguments)
    assert isinstance(entrypoint, str)
    python = python_argv(entrypoint, tuple(argv))
    site = Site(
        index=-1,
        hosts=0,
        world_size=bootstrap.world_size,
        capacity=config.nproc_per_node,
        address=own_address(run.options.local_address, bootstrap.coordinator),
        python=python is not None and may_fork(numa_options(config)),
        argv=python[0] if python is not None else (),
    )
    host = HostServices(run, site, bootstrap)
    try:
        # Wait for the fork server, even though ranks may be waiting for this host: it is partway through its imports,
        # and a fresh process would start them from the beginning.
        for standby in host.supervisor.spawner.first_standbys(1):
            standby.discard()
        host.supervisor.stand_by(_template(arguments, host, (entrypoint, *map(str, argv)), python, config))
        known, since = False, time.monotonic()
        while not (view := host.supervisor.view()).good:
            if view.stop is not None:
                raise view.stop
            if not known and host.index >= 0:
                known = True
                job_log.info(f"job {host.job} is running: this host is ready to take ranks")
            if not known and time.monotonic() - since > WELCOME_S:  # there is no other known host to ask
                raise TryAgain(f"the coordinator at {bootstrap.coordinator} disappeared while this host was joining")
            time.sleep(POLL_S)
        host.supervisor.freeze()
    except SignalException as error:
        host.shutdown.hand_over(error.sigval)
        host.supervisor.freeze()
        host.shutdown.settle(error.sigval, stopped=True)
        raise
    finally:
        host.shutdown.close()


def _template(
    arguments: argparse.Namespace, host: HostServices, command: tuple[str, ...], python: Any, config: Any
) -> Program:
    """How torchrun would have started a rank on this host."""
    environment = {
        "RANK": "0",
        "LOCAL_RANK": "0",
        "GROUP_RANK": "0",
        "GROUP_WORLD_SIZE": "1",
        "ROLE_RANK": "0",
        "ROLE_WORLD_SIZE": str(host.site.world_size),
        "ROLE_NAME": config.role,
        "MASTER_ADDR": host.site.address,
        "MASTER_PORT": "0",  # nothing listens there: a managed rank needs no rendezvous
        "TORCHELASTIC_RUN_ID": config.run_id,
        "TORCHELASTIC_RESTART_COUNT": "0",
        "TORCHELASTIC_MAX_RESTARTS": str(config.max_restarts),
        SIGNALS: arguments.signals_to_handle,
        "TORCHELASTIC_USE_AGENT_STORE": "False",
        "LOCAL_WORLD_SIZE": str(config.nproc_per_node),
        "WORLD_SIZE": str(host.site.world_size),
    }
    logs = "" if arguments.redirects in ("0", 0) else os.path.join(arguments.log_dir, "spare", "0")
    return Program(
        command=command,
        environment={**os.environ, **host.environment(0), **environment},
        stdout=os.path.join(logs, "stdout.log") if logs else "",
        stderr=os.path.join(logs, "stderr.log") if logs else "",
        error_file=os.path.join(arguments.log_dir, "spare", "0", "error.json"),
        python=python,
        numa_options=numa_options(config),
        virtual_local_rank=config.virtual_local_rank,
    )
