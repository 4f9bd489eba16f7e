"""The table of the options that `holdfast run` adds to torchrun's.

The parser, its help, the reference, the range checks, `JobOptions` and the ranks' variables are derived from it. An
option reaches the field of `JobOptions` that has its name, with `_s` for a TIME.
"""

import argparse
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from holdfast.ckpt.saver.interval import parse_checkpoint_every, parse_interval
from holdfast.ckpt.saver.step_selection import COMPRESSIONS, EVERY, KEEP
from holdfast.proto import env
from holdfast.proto.errors import ConfigError
from holdfast.proto.inputs.limits import DURATION_S
from holdfast.proto.inputs.values import argument_type, parse_duration
from holdfast.proto.log import LEVELS
from holdfast.proto.rank_options import GRACE_S
from holdfast.proto.recovery.disputes import LOSSES
from holdfast.proto.recovery.fallback import MODES
from holdfast.proto.recovery.skips import parse_steps

from .options import DEFAULT

STALE_EVERY: Final = 50
COMMON: Final = "common options"


@dataclass(frozen=True, slots=True)
class Option:
    """One option."""

    flag: str
    value: Sequence[str]
    """The name of its value, or its choices. N and K are integers, TIME is a duration, and a switch has none."""
    help: str
    default: object = ""
    least: int | None = None
    parse: Callable[[str], object] | None = None
    action: type[argparse.Action] | str = "store"

    @property
    def name(self) -> str:
        """Its attribute in the parsed arguments."""
        return self.flag[2:].replace("-", "_")

    def add_to(self, parser: argparse.ArgumentParser) -> None:
        """Make the parser accept it."""
        add = partial(parser.add_argument, self.flag, default=self.default, help=self.help)
        if not self.value:
            add(action="store_true", default=False)
        elif not isinstance(self.value, str):
            add(choices=self.value)
        elif self.value == "TIME":
            parse = argument_type(self.parse or partial(parse_duration, zero=True))
            add(metavar=self.value, type=parse, help=f"{self.help} (default %(default)gs)")
        elif self.parse:
            add(metavar=self.value, type=argument_type(self.parse), action=self.action)
        else:
            add(metavar=self.value, type=int if self.value in ("N", "K") else str)


def _duration_or_inf(text: str) -> float:
    return DURATION_S if text.lower() in ("inf", "infinity") else parse_duration(text, zero=True)


class _AddSteps(argparse.Action):
    """Joins the ranges of a repeated option. "none" cancels those before it."""

    def __call__(self, parser: object, namespace: argparse.Namespace, values: object, flag: object = None) -> None:
        earlier = getattr(namespace, self.dest) or ""
        is_added = parse_steps(earlier) and parse_steps(str(values))
        vars(namespace)[self.dest] = f"{earlier},{values}" if is_added else values


def _steps(text: str) -> str:
    try:
        parse_steps(text)
    except ConfigError as error:
        raise argparse.ArgumentTypeError(error.message) from None
    return text


GROUPS: Final = {
    COMMON: (
        Option(
            "--experiment",
            "DIR",
            "protect the job, and keep its checkpoints, its logs and one report of all its launches in DIR; the same "
            "command resumes it. It stands for --protect --snapshot-every auto --checkpoint-dir DIR --checkpoint-every "
            "auto --resume latest --log-dir DIR/holdfast-logs, each of which yields to an option that you pass",
        ),
        Option(
            "--rdzv-file",
            "PATH",
            "meet through a file in a shared folder instead of an endpoint; extra hosts become spares",
        ),
        Option(
            "--checkpoint-dir",
            "DIR",
            "write checkpoints to DIR/step-NNNNNNNN in the background; DIR is a folder that all hosts share, or an "
            "s3:// or gs:// URL. Without this option, only the newest state of a stopped or failed run is saved, in "
            "the run's folder; 'none' disables that",
        ),
        Option(
            "--checkpoint-every",
            "auto|N|TIME",
            "steps between checkpoints, or a time with a unit, such as 30m; auto chooses the time from their measured "
            "cost and the failures that memory does not survive, but waits at least a minute, and for nine writes or "
            "30m (default %(default)s)",
            EVERY,
            least=1,
            parse=parse_checkpoint_every,
        ),
        Option(
            "--resume",
            "latest|PATH",
            "resume from the newest checkpoint in --checkpoint-dir (from step 0 if there is none) or from PATH, a "
            "checkpoint or URL in any format that `holdfast ckpt` reads; the parallel layout may differ",
        ),
        Option(
            "--redundancy",
            "CODE",
            "how snapshots survive the loss of hosts: rs:K+M (any M of K+M hosts), xor, mirror, none, or auto (the "
            "default, chosen by the number of hosts)",
            DEFAULT.redundancy,
        ),
    ),
    "checkpoints": (
        Option(
            "--resume-step",
            "STEP",
            "the number of steps that the loop had completed, if another framework's checkpoint does not show it",
        ),
        Option(
            "--resume-map",
            "NAME=KEY,...",
            "the key of another framework's checkpoint that each of the script's objects is loaded from, if several "
            "fit; NAME=none keeps the script's values; lr=saved or lr=script chooses the learning rate. With any "
            "checkpoint, data=none starts all data over, once, and data=saved keeps the position in a dataset of "
            "another length, or changes a mixture although later stages lose the rows that they hold",
        ),
        Option(
            "--keep-global-batch",
            "",
            "refuse a job from its start if its steps could not keep their samples on another number of ranks. By "
            "default, the gradient accumulation is adjusted where that is possible, and only a launch that would "
            "change the batch is refused",
        ),
        Option(
            "--no-keep-global-batch",
            "",
            "on another number of ranks, at a resume or in an elastic job, let the global batch follow the ranks",
        ),
        Option(
            "--checkpoint-keep",
            "N",
            "number of most recent checkpoints to keep (default: as last given for the folder, or %(default)s)",
            KEEP,
            least=1,
        ),
        Option(
            "--checkpoint-keep-best",
            "N",
            "also keep the N checkpoints with the lowest validation loss, or training loss if there is no validation "
            "(default: as last given, or %(default)s)",
            0,
            least=0,
        ),
        Option(
            "--checkpoint-keep-every",
            "N|TIME",
            "also write and keep a checkpoint every N steps, or keep the first one in each such time, as milestones to "
            "go back to; 0 releases them (default: as last given, or 0)",
            0,
            least=0,
            parse=parse_interval,
        ),
        Option(
            "--checkpoint-grace",
            "TIME",
            "limit the time for the final checkpoint when a signal stops the run. Without this option, the limit "
            "applies only to a write that makes no progress",
            GRACE_S,
            parse=_duration_or_inf,
        ),
        Option(
            "--checkpoint-compression",
            COMPRESSIONS,
            "compress checkpoints without loss; only Holdfast can then read the weights (default %(default)s)",
            "none",
        ),
        Option(
            "--export-dir",
            "DIR",
            "after each checkpoint, write a model folder for from_pretrained() to DIR/step-NNNNNNNN in the background, "
            "with the tokenizer; these folders are never pruned",
        ),
        Option(
            "--export-every",
            "N|TIME",
            "write a model folder only every N steps, or for the first checkpoint in each such time, and for the last "
            "checkpoint (default: for every checkpoint, or 30m if their interval is auto)",
            0,
            least=0,
            parse=parse_interval,
        ),
        Option(
            "--export-dtype", ("bf16", "fp16", "fp32"), "convert the weights in model folders (default: as trained)"
        ),
    ),
    "snapshots and recovery": (
        Option(
            "--protect",
            "",
            "protect an unmodified script that trains with the Trainer of transformers, Lightning or torchtitan",
        ),
        Option("--no-protect", "", "with --experiment: do not add --protect, for a script that protects itself"),
        Option("--snapshots", ("on", "off"), "take in-memory snapshots (default on)", "on"),
        Option(
            "--snapshot-every",
            "auto|N",
            "steps between in-memory snapshots; auto chooses the interval with the best expected goodput, and lets "
            "data-parallel replicas save the last step after a failure (default: the script's setting, or 1)",
        ),
        Option(
            "--mtbf",
            "TIME",
            "the mean time between failures that automatic intervals expect until the experiment has seen its own",
            DEFAULT.mtbf_s,
        ),
        Option(
            "--recovery",
            MODES,
            "how lost state is recovered: exactly (exact, the default), from the neighbouring pipeline stages or the "
            "stage's own older weights (neighbours, neighbours+), from an older snapshot of the lost stage only "
            "(stale), or from the best source that is left (auto). Every inexact recovery is reported",
            DEFAULT.recovery,
        ),
        Option(
            "--stale-every",
            "K",
            f"with --recovery stale: steps between snapshots of a stage (default {STALE_EVERY})",
            None,
        ),
        Option(
            "--zero",
            ("0", "1", "2", "3"),
            "shard across replicas: 1 the optimizer state, 2 also the gradients, 3 also the weights",
        ),
        Option(
            "--transport",
            ("auto", "nccl", "gloo", "sockets"),
            "how tensors travel between a Trainer's ranks; auto is nccl on GPUs and sockets on CPUs",
            DEFAULT.transport,
        ),
        Option(
            "--standbys",
            "N",
            "pre-forked processes per host that are ready to replace a rank (default %(default)s, and at least one "
            "per rank if all ranks restart in new forks); with 0, ranks start as fresh processes",
            DEFAULT.standbys,
            least=0,
        ),
        Option("--preload", "MODULE[,...]", "modules that standbys import in advance"),
        Option(
            "--warm-standbys",
            "",
            "keep a second process for each rank that has already run the script up to protect(), so that a recovery "
            "skips the script's setup; each holds a copy of what the setup allocates",
        ),
        Option(
            "--heuristics",
            env.HEURISTICS_MODES,
            "off protects only what the script passes or its framework declares: no search for other state, no "
            "restored attributes, no file guard, no continued trackers, and no comparison of experiments. drop does "
            "the same, and also resumes from a checkpoint that has inferred state, without that state (default: "
            f"{env.HEURISTICS}, or on)",
        ),
        Option(
            "--allow-inexact",
            LOSSES,
            "continue although a recovery or a resume has lost the position in the data, or any state (default: stop "
            "with exit code 1 and the last good checkpoint)",
        ),
        Option(
            "--skip-bad-steps",
            "N",
            "skip up to N steps of the run that fail twice in the same way, by an exception, a lack of GPU memory or a "
            "NaN; the next such step ends the job (default %(default)s)",
            DEFAULT.skip_bad_steps,
            least=0,
        ),
        Option(
            "--skip-steps",
            "A:B",
            "pass over the samples of steps A to B, counted from 1, without an update; repeat it for further ranges. "
            "They replace those that a checkpoint has stored, and 'none' cancels them",
            parse=_steps,
            action=_AddSteps,
        ),
        Option(
            "--audit-every",
            "N",
            "look for silent data corruption in one step of N: compute it twice, and compare the bits and the replicas "
            "(default: never)",
            DEFAULT.audit_every,
            least=0,
        ),
    ),
    "several hosts": (
        Option(
            "--min-ranks",
            "N",
            "continue with as few as N ranks if lost ranks cannot be replaced. Layers and microbatches are divided "
            "among the remaining ranks, with the same results for a Trainer (default: the ranks of MIN hosts with "
            "--nnodes MIN:MAX, otherwise all ranks)",
            DEFAULT.min_ranks,
            least=0,
        ),
        Option(
            "--lost-host",
            ("spread", "wait"),
            "if there is no spare, spread a lost host's ranks over the other hosts (default), or wait for a new host",
            DEFAULT.lost_host,
        ),
        Option(
            "--host-wait",
            "TIME",
            "longest wait for a new host, and for the hosts of --rdzv-file. Without this option, a job that fills its "
            "Slurm allocation does not wait for a new host",
            DEFAULT.host_wait_s,
        ),
        Option(
            "--host-lease",
            "TIME",
            "timeout after which a silent host is declared lost, even if it may only be unreachable",
            DEFAULT.host_lease_s,
        ),
        Option(
            "--failure-domain",
            "LABEL|FILE",
            "label shared by hosts that may fail together, such as rack=r12, or a file of 'HOSTNAME LABEL' lines",
        ),
        Option("--spare", "", "run no ranks on this host until another host is lost"),
        Option(
            "--join",
            "HOST:PORT",
            "join a running job whose rendezvous is gone, through the coordinator that holdfast status shows; needs "
            "HOLDFAST_TOKEN or --token-file",
        ),
        Option(
            "--coordinator-bind",
            "HOST:PORT",
            "address on which the first host's coordinator listens (default: a free port on 127.0.0.1 or, with "
            "several hosts, on the address that reaches the rendezvous)",
        ),
    ),
    "security (SECURITY.md)": (
        Option(
            "--token-file",
            "FILE",
            "file with the secret that admits a host to the job (default: HOLDFAST_TOKEN, HOLDFAST_TOKEN_FILE, or a "
            "private file that Holdfast creates beside --rdzv-file or in your home folder)",
        ),
        Option("--require-auth", "", "fail if the hosts share no private secret (the default on several hosts)"),
        Option("--no-require-auth", "", "run such a job anyway: anyone who reaches its rendezvous can join it"),
        Option(
            "--encrypt-transfers",
            "",
            "also encrypt snapshots, parity and tensors that Holdfast's own sockets carry between hosts",
        ),
        Option(
            "--tls-cert",
            "FILE",
            "this host's certificate chain (PEM), instead of keys derived from the secret; needs --tls-key and "
            "--tls-ca",
        ),
        Option("--tls-key", "FILE", "private key of --tls-cert (PEM)"),
        Option("--tls-ca", "FILE", "certificate authorities that sign the hosts' certificates (PEM)"),
        Option("--tls-name", "NAME", "name in every host's certificate (default: the host's address)"),
    ),
    "bad devices (docs/guides/bad-steps.md)": (
        Option(
            "--health-check",
            "CMD",
            "run CMD when a rank's device is suspected, and exclude the device unless CMD exits with 0",
        ),
        Option(
            "--health-timeout",
            "TIME",
            "exclude a device whose probe or health check takes longer",
            DEFAULT.health_timeout_s,
        ),
    ),
    "preemption": (
        Option("--preemption-file", "PATH", "stop this host as on SIGTERM once PATH exists"),
        Option(
            "--preemption-command", "CMD", "run CMD every second, and stop this host as on SIGTERM once it exits with 0"
        ),
    ),
    "hang detection (docs/design/fault-model.md)": (
        Option(
            "--lease-min",
            "TIME",
            "kill a rank that provably cannot continue after this timeout; a merely slow rank is not affected",
            DEFAULT.limits.lease_min_ns / 1e9,
        ),
        Option(
            "--lease-user",
            "TIME",
            "kill a rank that makes no progress after this timeout if it is idle, and after 10 times as long if it is "
            "busy; recover ranks that all wait for each other after a twentieth of it. Only the default grows with "
            "slow phases and with the timeouts of the script's process groups",
            DEFAULT.limits.user_ns / 1e9,
        ),
        Option("--lease-start", "TIME", "like --lease-user, while a rank is starting", DEFAULT.limits.start_ns / 1e9),
        Option(
            "--lease-device",
            "TIME",
            "kill a rank whose GPU has work and finishes none this long",
            DEFAULT.limits.device_ns / 1e9,
        ),
        Option(
            "--stop-grace",
            "TIME",
            "replace a rank that is stopped (SIGSTOP) this long",
            DEFAULT.limits.stop_grace_ns / 1e9,
        ),
    ),
    "monitoring and testing": (
        Option("--log-level", tuple(LEVELS), f"how much Holdfast prints (default: {env.LOG_LEVEL}, or info)"),
        Option("--job-id", "ID", "name of the job (default: random)"),
        Option("--events", "FILE", "event log, or 'none' to disable it (default: in the run's folder)"),
        Option(
            "--metrics",
            "[HOST:]PORT",
            "serve /metrics for Prometheus and /healthz over HTTP (default HOST: all addresses, or 127.0.0.1 in a "
            "one-host job)",
        ),
        Option("--faults", "SPEC", "faults to inject, separated by ';', such as rank=2,step=5,at=backward:3,kind=kill"),
    ),
}
"""The title and the options of each group, in the order of the help."""
OPTIONS: Final = tuple(option for group in GROUPS.values() for option in group)


def checked_fields(arguments: argparse.Namespace) -> dict[str, Any]:
    """Check the range of every option, and return the fields of `JobOptions` that they set. Raises ConfigError."""
    fields = {}
    for option in OPTIONS:
        value = getattr(arguments, option.name)
        if option.value == "TIME" and not value > 0:
            raise ConfigError(f"{option.flag} must be above 0 seconds, got {value}")
        if option.least is not None and isinstance(value, int) and value < option.least:
            wanted = f"at least {option.least}" if option.least else "0 or more"
            raise ConfigError(f"{option.flag} must be {wanted}, got {value}")
        fields[f"{option.name}_s" if option.value == "TIME" else option.name] = value
    return {name: value for name, value in fields.items() if hasattr(DEFAULT, name)}
