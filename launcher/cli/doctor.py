"""Check that this host, or a cluster, can run Holdfast. On several hosts, run the same command on each.

It checks versions, memory, RLIMIT_MEMLOCK, the devices, the copy and network rates, and the checkpoint location. It
then trains a small decoder with Trainer and with protect(), kills one rank and hangs another, and compares the bits
with a run without faults. Each line is a pass, a skip, or a failure with its remedy. A failure gives exit code 1.
"""

import argparse
import contextlib
import json
import math
import os
import tempfile
from collections import Counter
from collections.abc import Generator, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Final

from holdfast.ckpt.remote.location import locate
from holdfast.proto import exit_codes as exits
from holdfast.proto.errors import ConfigError
from holdfast.proto.inputs.terminal import printable
from holdfast.proto.inputs.values import size_argument
from holdfast.proto.log import terminal, without_secrets

from ..agent.gpus import gpu_count
from ..agent.rendezvous.secret import given_secret
from ..agent.run_context import ensure_temporary_folder
from ..agent.services.checkpoint_options import NONE
from ..doctor.checks import examine, examine_with_others
from ..doctor.peers import Peers
from ..doctor.settings import Settings
from ..doctor.storage import scratch_folder
from ..doctor.verdicts import RATES, Check
from ..trial.runner import interruptible
from . import run
from .arguments import job_options, parse_on_cluster, tls_variables
from .values import OneLineParser, parse_seconds, positive

RUN_OPTIONS: Final = (
    *("nnodes", "node_rank", "master_addr", "master_port", "local_addr"),
    *("rdzv_backend", "rdzv_endpoint", "rdzv_id", "rdzv_conf", "rdzv_file"),
    *("token_file", "tls_cert", "tls_key", "tls_ca", "tls_name"),
)
RUN_SWITCHES: Final = ("standalone", "require_auth", "no_require_auth", "encrypt_transfers")
EXAMPLES: Final = """examples:
  holdfast doctor --checkpoint-dir s3://bucket/run
  holdfast doctor --nnodes 3 --rdzv-backend c10d --rdzv-endpoint host0:29400 --state 100G
  srun --ntasks-per-node 1 --cpu-bind none holdfast doctor --checkpoint-dir /shared/run
  holdfast doctor --json > doctor.json
"""


def build_parser() -> argparse.ArgumentParser:
    """The parser. `holdfast run` checks the values of the options that the commands share."""
    parser = OneLineParser("holdfast doctor", __doc__ or "", EXAMPLES, abbreviations=False)
    add = parser.add_argument
    add("--checkpoint-dir", metavar="DIR", help="folder or URL to test; its contents are not changed")
    add("--state", type=size_argument, default=0, metavar="SIZE", help="total weights and optimizer state to fit")
    add(*_flags("nproc_per_node"), metavar="N", help="ranks on this host (default: one for each GPU, or 2 on CPUs)")
    for name, (least, _) in RATES.items():
        text = f"fail below this {name} (default: {least:g}, unless the host is busy)"
        add(f"--min-{name.replace(' ', '-')}", type=positive, default=0.0, metavar="GB/S", help=text)
    add("--no-jobs", action="store_true", help="skip the training jobs")
    add("--timeout", type=parse_seconds, default=600.0, metavar="TIME", help="limit of each job (default: 10m)")
    add("--host-wait", type=parse_seconds, default=300.0, metavar="TIME", help="wait for the hosts (default: 5m)")
    add("--json", action="store_true", help="print the checks and each host's results as JSON, for a bug report")
    add = parser.add_argument_group("rendezvous and security, as for holdfast run").add_argument
    for name in (*RUN_OPTIONS, *RUN_SWITCHES):
        add(*_flags(name), action="store_true" if name in RUN_SWITCHES else "store")
    return parser


def _flags(name: str) -> list[str]:
    """An option's spellings. torchrun also accepts underscores."""
    return sorted({f"--{name.replace('_', '-')}", f"--{name}"})


def _run_options(arguments: argparse.Namespace) -> list[str]:
    values = vars(arguments)
    options = [f"{_flags(name)[0]}={values[name]}" for name in RUN_OPTIONS if values[name] not in (None, "")]
    return options + [_flags(name)[0] for name in RUN_SWITCHES if values[name]]


def _resolve(arguments: argparse.Namespace) -> tuple[Settings, argparse.Namespace | None]:
    """Check the options, and return them with the rendezvous, if there are other hosts. Raises ConfigError."""
    gpus = gpu_count()
    argv = [*_run_options(arguments), f"--nproc-per-node={arguments.nproc_per_node or gpus or 2}", "doctor"]
    try:
        meeting = parse_on_cluster(run.build_parser(), argv, os.environ)
    except run.Stopped as stopped:
        raise ConfigError(stopped.message) from None
    job_options(meeting)
    tls_variables(meeting, os.environ)
    given_secret(meeting.token_file, os.environ)
    least, hosts, ranks = run.check_torchrun(meeting)
    if least != hosts:
        raise ConfigError(f"--nnodes must be the number of hosts to check, not the range {meeting.nnodes}")
    if hosts > 1 and meeting.standalone:
        raise ConfigError(f"--standalone checks one host: remove it or --nnodes {hosts}")
    if 0 < gpus < ranks:
        raise ConfigError(f"--nproc-per-node {ranks} is more than this host's {gpus} GPUs, which NCCL cannot share")
    place = arguments.checkpoint_dir
    settings = Settings(
        ranks=ranks,
        checkpoint_dir=str(locate(place, "--checkpoint-dir").absolute()) if place and place != NONE else "",
        state_bytes=arguments.state,
        copy_gb_per_s=arguments.min_copy_rate,
        network_gb_per_s=arguments.min_network_rate,
        jobs=not arguments.no_jobs,
        timeout_s=arguments.timeout,
    )
    return settings, meeting if hosts > 1 else None


def _checks(arguments: argparse.Namespace) -> Generator[Check]:
    settings, meeting = _resolve(arguments)
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="holdfast-doctor-")))
        if meeting is None:
            yield from examine(Peers(), settings, folder)
            return
        # With the user's own id and file, these hosts could join a real job, or mark it as ended.
        meeting.rdzv_id = f"doctor-{arguments.rdzv_id or os.environ.get('PET_RDZV_ID', 'none')}"
        if meeting.rdzv_file:
            file = Path(meeting.rdzv_file).absolute()
            meeting.rdzv_file = file.parent / f".{file.name}.holdfast-doctor" / "rendezvous"
            stack.enter_context(scratch_folder(meeting.rdzv_file.parent))
        wait_s = math.ceil(arguments.host_wait)
        limits = [f"{name}={wait_s}" for name in ("timeout", "join_timeout", "read_timeout")]
        meeting.rdzv_conf = ",".join(filter(None, [*limits, meeting.rdzv_conf]))
        terminal.info(f"waiting up to {wait_s} s for {meeting.nnodes} hosts")
        yield from examine_with_others([*_run_options(meeting), f"--host-wait={wait_s}"], wait_s, settings, folder)


def main(argv: Sequence[str]) -> int:
    """Entry point of `holdfast doctor`; returns the exit code."""
    arguments = build_parser().parse_args(list(argv))
    ensure_temporary_folder()
    checks = []
    try:
        with interruptible(), contextlib.closing(_checks(arguments)) as results:
            for check in results:
                checks.append(check)
                if not arguments.json:
                    status = "FAIL" if check.status == "fail" else check.status
                    remedy = check.remedy and f". Remedy: {check.remedy}"
                    print(printable(f"{status}  {check.name:<14}  {check.detail}{remedy}"), flush=True)
    except KeyboardInterrupt:
        return 130
    counts = Counter(check.status for check in checks)
    if arguments.json:
        result = {"passed": not counts["fail"], "checks": [asdict(check) for check in checks]}
        print(json.dumps(without_secrets(result), indent=2))
    else:
        print(f"{counts['pass']} passed, {counts['skip']} skipped, {counts['fail']} failed")
    return exits.FAILED if counts["fail"] else exits.DONE
