"""Parses and checks the options that `holdfast run` adds to torchrun's.

    argv ──▶ parse_on_cluster ──▶ job_options (raises a one-line ConfigError) ──▶ JobOptions (launcher/options.py)

launcher/option_table.py declares each option. This module has the rules that involve several.
"""

import argparse
import os
import re
import secrets
import socket
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from holdfast.ckpt.remote.location import locate
from holdfast.proto import env
from holdfast.proto.errors import ConfigError
from holdfast.proto.faults import parse_faults
from holdfast.proto.inputs import limits
from holdfast.proto.inputs.limits import InputError
from holdfast.proto.inputs.table import TableRow, read_table
from holdfast.proto.inputs.text import read_text
from holdfast.proto.inputs.values import parse_path
from holdfast.proto.net.address import split
from holdfast.proto.recovery.interval import AUTO, Every
from holdfast.runtime import registry

from .. import scheduler_env
from ..agent.forkserver.standby_pool import program_at
from ..agent.ranks.device_check import require_startable
from ..agent.rendezvous.admission import Admission
from ..agent.rendezvous.bootstrap import endpoint_of
from ..agent.rendezvous.identity import identity_of
from ..agent.rendezvous.secret import folder_secret, given_secret, home_secret
from ..agent.services import checkpoint_options
from ..option_table import STALE_EVERY, checked_fields
from ..options import MANAGED_BUDGET, JobOptions, Limits
from .experiment import implied_options
from .values import given_options, naming, unused_options

LEASE_LEAST_S: Final = 3.0
_JOB_ID: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,39}")
_SHORTEST: Final = {"--snapshots": "--sn", "--no-python": "--no-"}
"""Released abbreviations, which argparse would also match to a newer option."""
_PLACES: Final = ("experiment", "checkpoint_dir", "resume")
_PATHS: Final = (*_PLACES, "events", "log_dir", "rdzv_file", "preemption_file")
_TLS_FILES: Final = {"--tls-cert": env.TLS_CERT, "--tls-key": env.TLS_KEY, "--tls-ca": env.TLS_CA}
_DOMAIN_COLUMNS: Final = (("hostname", "host", "node", "name"), ("label", "domain", "rack"))


# ---- the parser --------------------------------------------------------------------------------------------


def _unabbreviated(word: str) -> str:
    name, equals, value = word.partition("=")
    for option, shortest in _SHORTEST.items():
        if name.startswith(shortest) and option.startswith(name):
            return f"{option}{equals}{value}"
    return word


def parse_before_script(parser: argparse.ArgumentParser, argv: Sequence[str]) -> argparse.Namespace:
    """Parse the arguments before the script's name. Everything after it is passed to the script unchanged."""
    flags = {name: action.nargs == 0 for action in parser._actions for name in action.option_strings}

    def is_flag(name: str) -> bool:
        """Whether the option, which may be abbreviated, takes no value."""
        return flags.get(name, all(flag for option, flag in flags.items() if option.startswith(name)))

    at = program_at(argv, is_flag)
    argv = [*map(_unabbreviated, argv[:at]), *argv[at:]]
    # torchrun's parser decides whether the script gets it
    separator = ["--"] if argv[at + 1 : at + 2] == ["--"] else []
    arguments = parser.parse_args([*argv[: at + 1], *separator])
    arguments.training_script_args += argv[at + 1 + len(separator) :]
    arguments.given = given_options(parser, argv[: at + 1])
    for name in _PATHS:
        if text := getattr(arguments, name):
            parse = locate if name in _PLACES else parse_path
            path = parse(text, f"--{name.replace('_', '-')}")
            setattr(arguments, name, str(path) if text.startswith("~") else text)  # "./latest" is not "latest"
    arguments.implied = implied_options(arguments)
    vars(arguments).update(arguments.implied)
    return arguments


def parse_on_cluster(
    parser: argparse.ArgumentParser, argv: Sequence[str], environment: Mapping[str, str]
) -> argparse.Namespace:
    """Like `parse_before_script`, but options missing from `argv` and PET_* default to the scheduler's variables."""
    unset = {
        name: parser.get_default(name) for name in scheduler_env.OPTIONS if f"PET_{name.upper()}" not in environment
    }
    parser.set_defaults(**dict.fromkeys(unset))
    arguments = parse_before_script(parser, argv)
    for name, value in (unset | scheduler_env.defaults(environment, vars(arguments))).items():
        if getattr(arguments, name) is None:
            setattr(arguments, name, value)
    return arguments


# ---- checked options----------------------------------------------------------------------------------------


def job_options(arguments: argparse.Namespace) -> JobOptions:
    """Check the parsed arguments and convert them to `JobOptions`. Raises a one-line ConfigError."""
    fields = checked_fields(arguments)
    fields["preload"] = tuple(arguments.preload.replace(",", " ").split())
    fields["heuristics"] = heuristics_mode(arguments)
    _check(arguments)
    _check_startup(arguments)
    fields |= plan_snapshots(arguments)._asdict()
    return JobOptions(
        **fields,
        job=arguments.job_id or secrets.token_hex(4),
        bind=arguments.coordinator_bind,
        grace_s=arguments.checkpoint_grace,
        endpoint=endpoint_of(arguments),
        local_address=arguments.local_addr or "",
        domain=_domain(arguments.failure_domain),
        budget=MANAGED_BUDGET if arguments.max_restarts is None else arguments.max_restarts,
        limits=Limits(
            lease_min_ns=int(arguments.lease_min * 1e9),
            start_ns=int(arguments.lease_start * 1e9),
            user_ns=int(arguments.lease_user * 1e9),
            device_ns=int(arguments.lease_device * 1e9),
            stop_grace_ns=int(arguments.stop_grace * 1e9),
            is_start_given="--lease-start" in arguments.given,
            is_user_given="--lease-user" in arguments.given,
            is_device_given="--lease-device" in arguments.given,
        ),
    )


def heuristics_mode(arguments: argparse.Namespace) -> str:
    """The value of --heuristics, which overrides its variable. Raises ConfigError."""
    return registry.mode({env.HEURISTICS: arguments.heuristics} if arguments.heuristics else os.environ)


def tls_variables(arguments: argparse.Namespace, environment: Mapping[str, str]) -> dict[str, str]:
    """The variables that pass the TLS options to the agent and all its children. An option overrides its variable.

    Raises:
        ConfigError: Only some of the three files are given.
    """
    variables = {}
    for option, name in _TLS_FILES.items():
        if text := getattr(arguments, option[2:].replace("-", "_")) or environment.get(name):
            variables[name] = str(parse_path(text, option).absolute())
    missing = [option for option, name in _TLS_FILES.items() if name not in variables]
    if variables and missing:
        raise ConfigError(f"--tls-cert, --tls-key and --tls-ca must be given together; add {' and '.join(missing)}")
    if arguments.tls_name and not variables:
        raise ConfigError("--tls-name needs --tls-cert, --tls-key and --tls-ca")
    variables |= {env.TLS_NAME: arguments.tls_name} if arguments.tls_name else {}
    return variables | ({env.ENCRYPT_TRANSFERS: "1"} if arguments.encrypt_transfers else {})


def plan_admission(arguments: argparse.Namespace, environment: Mapping[str, str], *, several: bool) -> Admission:
    """Find this host's secret. It creates a file only if the job may have `several` hosts. Raises ConfigError."""
    if arguments.require_auth and arguments.no_require_auth:
        raise ConfigError("--require-auth and --no-require-auth contradict each other; remove one")
    secret = given_secret(arguments.token_file, environment)
    if secret is None and (several or arguments.spare) and not arguments.join:
        file = arguments.rdzv_file
        secret = folder_secret(Path(file).absolute()) if file else home_secret(environment)
    place = arguments.rdzv_file or endpoint_of(arguments)
    has_peers = bool(several or arguments.spare or arguments.join)
    required = arguments.require_auth or (has_peers and not arguments.no_require_auth)
    return Admission(secret, identity_of(arguments, environment), place, required=required)


class SnapshotPlan(NamedTuple):
    """The fields of `JobOptions` that depend on the recovery mode."""

    snapshots: bool
    snapshot_every: Every


def plan_snapshots(arguments: argparse.Namespace) -> SnapshotPlan:
    """Check the recovery options and derive the snapshot schedule from them. Raises a one-line ConfigError."""
    mode, every = arguments.recovery, arguments.stale_every
    snapshots = arguments.snapshots == "on"
    if every is not None and mode != "stale":
        raise ConfigError(f"--stale-every applies only to --recovery stale, not to {mode}")
    if every is not None and every < 1:
        raise ConfigError(f"--stale-every must be at least 1, got {every}")
    if arguments.snapshot_every and mode not in ("exact", "auto"):
        advice = "use --stale-every" if mode == "stale" else "it takes snapshots only for checkpoints"
        raise ConfigError(f"--snapshot-every does not apply to --recovery {mode}: {advice}")
    if mode == "stale":
        if not snapshots:
            raise ConfigError("--recovery stale needs snapshots: remove --snapshots off")
        return SnapshotPlan(snapshots, every or STALE_EVERY)
    if mode in ("neighbours", "neighbours+"):
        # Snapshots are taken only if there are checkpoints, which are written from them.
        saving = bool(arguments.checkpoint_dir)
        steps = arguments.checkpoint_every if isinstance(arguments.checkpoint_every, int) else STALE_EVERY
        return SnapshotPlan(saving, steps if saving else 0)
    return SnapshotPlan(snapshots, _interval(arguments.snapshot_every))


def _interval(text: str) -> Every:
    """The value of --snapshot-every, or 0 if it is not given."""
    word = text.strip().lower()
    if word == AUTO:
        return AUTO
    if word and not (word.isascii() and word.isdigit() and len(word) < 16 and int(word)):
        raise ConfigError(f"--snapshot-every must be auto or a number of steps of at least 1, got {text!r}")
    return int(word or 0)


def _check(arguments: argparse.Namespace) -> None:
    if arguments.host_lease < LEASE_LEAST_S:
        raise ConfigError(
            f"--host-lease must be at least {LEASE_LEAST_S:g} seconds, got {arguments.host_lease:g}: with less, hosts "
            "would be declared lost during a change of leader"
        )
    for name in ("rdzv_endpoint", "standalone", "join") if arguments.rdzv_file else ():
        if getattr(arguments, name):
            raise ConfigError(
                f"--rdzv-file and --{name.replace('_', '-')} both set how hosts meet: pass only one of them"
            )
    if (arguments.max_restarts or 0) < 0:
        raise ConfigError(f"--max-restarts must be 0 or more, got {arguments.max_restarts}")
    if arguments.standbys > limits.PROCESSES_PER_HOST:
        raise ConfigError(f"--standbys {arguments.standbys} is above the limit of {limits.PROCESSES_PER_HOST}")
    if arguments.min_ranks and (arguments.recovery not in ("exact", "auto") or arguments.snapshots == "off"):
        raise ConfigError(
            "--min-ranks needs the state of the lost ranks: use --snapshots on and --recovery exact or auto"
        )
    for name in ("coordinator_bind", "join"):
        try:
            split(getattr(arguments, name) or "none:0")
        except ValueError as error:
            raise ConfigError(f"--{name.replace('_', '-')} must be HOST:PORT: {error}") from None
    try:
        parse_faults(arguments.faults)
    except ValueError as error:
        raise ConfigError(f"--faults: {error}") from None
    if arguments.health_check:
        require_startable(arguments.health_check)
    if arguments.job_id and not _JOB_ID.fullmatch(arguments.job_id):
        raise ConfigError(f"--job-id must be at most 40 letters, digits, '.', '_' and '-', got {arguments.job_id!r}")


def _check_startup(arguments: argparse.Namespace) -> None:
    if arguments.keep_global_batch and arguments.no_keep_global_batch:
        raise ConfigError("--keep-global-batch contradicts --no-keep-global-batch: pass one of them")
    if arguments.warm_standbys and not arguments.standbys:
        raise ConfigError("--warm-standbys needs the fork server: remove --standbys 0")
    if arguments.skip_bad_steps and arguments.snapshots == "off":
        raise ConfigError("--skip-bad-steps needs snapshots to go back to: remove --snapshots off")
    for name in ("protect", "warm_standbys"):
        for other in ("no_python", "run_path") if getattr(arguments, name) else ():
            if getattr(arguments, other):
                option, obstacle = (f"--{one.replace('_', '-')}" for one in (name, other))
                raise ConfigError(f"{option} needs a Python script or module in its own process: remove {obstacle}")


def unused_run_options(arguments: argparse.Namespace, hosts: int) -> list[str]:
    """Describe Holdfast's options that have no effect in this command. torchrun's own options are not checked.

    Args:
        arguments: The result of `parse_before_script`.
        hosts: The maximum number of hosts that the job may have.

    Raises:
        ConfigError: Ignoring an option would make the command do something other than what was asked.
    """
    alone = hosts == 1 and not (arguments.spare or arguments.join)
    if hosts == 1 and arguments.spare and arguments.rdzv_file:
        raise ConfigError("--spare with --rdzv-file needs the job's --nnodes, 2 or more: it would never find the job")
    folder = arguments.checkpoint_dir not in ("", checkpoint_options.NONE)
    standbys = arguments.standbys and not arguments.no_python
    neighbours = arguments.recovery.startswith("neighbours") and not arguments.checkpoint_dir
    has_fixed_intervals = arguments.snapshot_every.strip().isdigit() and arguments.checkpoint_every != AUTO
    rules = {
        "--checkpoint-every --checkpoint-keep --checkpoint-keep-best --checkpoint-keep-every "
        "--checkpoint-compression": (
            None if folder else "without --checkpoint-dir, unless the script passes checkpoint_dir to protect()"
        ),
        "--export-every --export-dtype": None if arguments.export_dir else "without --export-dir",
        "--rdzv-file --failure-domain --lost-host --host-wait --host-lease": "on one host (--nnodes)"
        if alone
        else None,
        "--standbys": "with --no-python" if arguments.standbys and not standbys else None,
        "--snapshot-every --mtbf": "with --snapshots off" if arguments.snapshots == "off" else None,
        "--mtbf": "with a fixed --snapshot-every" if has_fixed_intervals else None,
        "--no-protect": None if arguments.experiment and not arguments.protect else "except on --experiment's default",
        "--preload": None if standbys else "without standbys",
        "--snapshots": (
            f"with --recovery {arguments.recovery}, which takes snapshots only for --checkpoint-dir"
            if neighbours and arguments.snapshots == "on"
            else None
        ),
    }
    unused = unused_options(arguments.given, rules)
    if arguments.experiment and arguments.snapshots == "off":
        unused.append("with --snapshots off, --experiment neither saves nor resumes: checkpoints need snapshots")
    return unused


def _domain_row(row: TableRow) -> TableRow:
    if row.has_surplus:
        raise InputError("expected 'HOSTNAME LABEL'; put a label that has blanks in double quotes")
    return row


def _domain(given: str) -> str:
    """This host's failure domain: the given label, or the label in this host's row of the given file."""
    if not given or "://" in given or not os.path.isfile(path := parse_path(given, "--failure-domain")):
        if given.lower().endswith((".txt", ".csv", ".tsv")):
            raise ConfigError(f"--failure-domain: no such file: {given}; give a file that exists, or a label")
        return given
    name, text = socket.gethostname(), read_text(path, "--failure-domain")
    labels: dict[str, dict[str, int]] = {}
    with naming("--failure-domain", given):
        table = re.sub(r"[ \t]+#.*", "", text)
        for row in read_table(table, _DOMAIN_COLUMNS, _domain_row, required=2, delimiters="\t ;,"):
            labels.setdefault(row.cells["hostname"].lower(), {}).setdefault(row.cells["label"], row.line)
        own = labels.get(name.lower(), {})
        if len(own) > 1:
            raise ConfigError(f"lines {' and '.join(map(str, own.values()))} give {name} different labels; keep one")
    if not own:
        raise ConfigError(f"--failure-domain: {given} has no line '{name} LABEL'")
    return next(iter(own))
