"""`holdfast run`: torchrun's command line and behaviour, with Holdfast's options and agent added.

    argv ──▶ torchrun's parser + arguments.py ──▶ checks (exit code 2 before anything starts)
         ──▶ torch.distributed.run.run, with HoldfastAgent in place of torch's LocalElasticAgent

proto/exit_codes.py defines the exit codes. A usage error is reported as one line on stderr. torch is imported only
inside functions, so that the fork server can be started first and import it at the same time.
"""

import argparse
import contextlib
import difflib
import gc
import importlib.util
import io
import os
import platform
import re
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Final, NoReturn

from holdfast.ckpt.parity.placement.redundancy import Redundancy
from holdfast.ckpt.util.gc_pause import uncollected
from holdfast.proto import env
from holdfast.proto import exit_codes as exits
from holdfast.proto.errors import ConfigError, HoldfastError
from holdfast.proto.inputs import limits
from holdfast.proto.inputs.terminal import discard, printable
from holdfast.proto.log import LEVELS, apply_level, job_log, without_secrets
from holdfast.proto.unfinished_line import line_break
from holdfast.runtime import registry
from holdfast.runtime.base.compat import features
from holdfast.runtime.base.compat.library import untested
from holdfast.runtime.base.compat.other_names import INTERPRETER
from holdfast.runtime.base.compat.torch_table import PYTHON, TORCH

from .. import job_registry, scheduler_env
from ..agent import memlock, oom_group, torch_compat
from ..agent.exit_code import JobInterrupted, after_finish, after_interruption, after_stop
from ..agent.forkserver.fresh import use_hash_seed
from ..agent.forkserver.standby_pool import begin_early, early_arguments, is_postponed
from ..agent.gpus import check_gpu_names, gpu_count
from ..agent.host_daemons import parity_address
from ..agent.lost_signal import LostSignalCheck
from ..agent.rendezvous.bootstrap import Bootstrap, await_name, own_address, place
from ..agent.rendezvous.loopback import LOOPBACK, UNSHARED_STORE, bound_store, is_local_job
from ..agent.run_context import LocalRun, RunFolder, ensure_temporary_folder
from ..agent.services.checkpoint_options import plan_saving
from ..event_log import EventLog, is_log_of
from ..option_table import OPTIONS
from .arguments import job_options, parse_on_cluster, plan_admission, tls_variables, unused_run_options
from .experiment import in_typed_options
from .handover import LauncherRestart
from .inner_command import UserCommand, check_conflicts, unwrap
from .run_help import arrange_help

LAST_CALL_S: Final = 30.0  # torchrun's default for last_call_timeout
CPP_LOG: Final = "TORCH_CPP_LOG_LEVEL"


class Stopped(Exception):
    """The run ended with a non-zero exit code. `message`, if not empty, has not been printed yet."""

    def __init__(self, code: int, message: str = "", *, is_error: bool = True) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.is_error = is_error


def build_parser() -> argparse.ArgumentParser:
    """torchrun's parser with Holdfast's options added."""
    from torch.distributed.run import get_args_parser

    parser: argparse.ArgumentParser = get_args_parser()
    parser.prog = "holdfast run"
    parser.error = partial(_usage_error, parser)  # type: ignore[method-assign]
    if parser.get_default("max_restarts") == 0:  # otherwise PET_MAX_RESTARTS has set it
        parser.set_defaults(max_restarts=None)
    torch_compat.leave_port_unset(parser)
    for option in OPTIONS:
        option.add_to(parser)
    arrange_help(parser)
    return parser


def _usage_error(parser: argparse.ArgumentParser, message: str) -> NoReturn:
    """Raise a one-line usage error. For an unknown option, suggest the closest match."""
    unknown = re.search(r"unrecognized arguments: (-\S+)", message)
    if unknown:
        name = unknown[1].partition("=")[0]
        known = [option for action in parser._actions for option in action.option_strings]
        near = difflib.get_close_matches(name, known, n=1)
        message = f"unknown option {name}" + (f"; did you mean {near[0]}?" if near else "")
        if needed := torch_compat.NEWER_OPTIONS.get(name.replace("_", "-")):
            message = f"{name} needs torch {needed} or newer, and {TORCH.installed} is installed"
    elif "training_script" in message:
        message = "no script given"
    raise Stopped(exits.USAGE, f"{message} (see holdfast run --help)")


def _choose_heuristics(mode: str) -> None:
    """Every process of the job reads the variable, also the fork server, which starts before the parser exists."""
    if mode in env.HEURISTICS_MODES:
        os.environ[env.HEURISTICS] = mode
    registry.mode()  # The fork server could not report a bad value.


@uncollected()  # it imports torch
def parse(argv: Sequence[str]) -> tuple[argparse.Namespace, LocalRun]:
    """Parse and check the command line without starting anything.

    Returns:
        The arguments for torchrun, and Holdfast's description of the run.

    Raises:
        Stopped: The command line cannot be parsed.
        ConfigError: An option is invalid, or conflicts with another.
    """
    arguments = parse_on_cluster(build_parser(), argv, os.environ)
    if arguments.log_level:
        os.environ[env.LOG_LEVEL] = arguments.log_level
    if (level := os.environ.get(env.LOG_LEVEL)) and level.lower() not in LEVELS:
        raise ConfigError(f"{env.LOG_LEVEL} must be one of {', '.join(LEVELS)}, got {level!r}")
    apply_level()
    options = job_options(arguments)
    _choose_heuristics(arguments.heuristics)
    _check_versions(arguments)
    os.environ.update(tls_variables(arguments, os.environ))
    least, most, processes = check_torchrun(arguments)
    if most == 1 and options.min_ranks > processes:  # in a multi-host job, other hosts may have more ranks
        raise ConfigError(f"--min-ranks {options.min_ranks} is more than the job's {processes} ranks")
    if most > 1 and options.redundancy != "none":
        parity_address("")  # after the rendezvous, the other hosts would report a lost host instead of this error
    unused = unused_run_options(arguments, most)
    may_resize = arguments.recovery == "exact" or (arguments.recovery == "auto" and options.min_ranks)
    if least < most and may_resize and arguments.snapshots == "on":
        most = 1 if arguments.standalone else most  # no other host could find a standalone rendezvous
        options = replace(options, min_ranks=options.min_ranks or least * processes, max_hosts=most)
    if scheduler_env.is_closed(os.environ, arguments) and "--host-wait" not in arguments.given:
        options = replace(options, is_closed=True)
    _check_script(arguments)
    if any(one.job == options.job for one in job_registry.list_jobs()):
        raise ConfigError(f"a job {options.job!r} is already running on this machine; choose another --job-id")
    try:
        saving = plan_saving(arguments, most)
    except HoldfastError as error:
        error.message = in_typed_options(error.message, arguments.implied)
        raise
    use_hash_seed(saving.hash_seed)
    end_time = scheduler_env.end_time(os.environ)
    local = is_local_job(arguments, most)
    admission = plan_admission(arguments, os.environ, several=most > 1 and not local)
    _warn_about_host(processes)
    if unused:
        job_log.warning(f"warning: {'; '.join(unused)}")
    return arguments, LocalRun(options=options, admission=admission, local=local, saving=saving, end_time=end_time)


def _warn_about_host(ranks: int) -> None:
    """Warn about the limits of this process that make a job slow or fragile."""
    if problem := memlock.problem():
        job_log.warning(f"warning: {problem}; {memlock.REMEDY}")
    if oom_group.is_set():
        job_log.warning(f"warning: {oom_group.WARNING}")
    if (cpus := len(os.sched_getaffinity(0))) < ranks and gpu_count():
        job_log.warning(
            f"warning: this host's {ranks} ranks may use only {cpus} of its CPUs, so their GPUs will wait; give the "
            "task more CPUs, or pass --cpu-bind=none to srun"
        )


def _check_versions(arguments: argparse.Namespace) -> None:
    """Check that torch has what the options need, and warn about untested versions of it and of Python."""
    TORCH.require(features.RUN)
    check_gpu_names()
    if getattr(arguments, "numa_binding", None):
        TORCH.require(features.NUMA_BINDING)
    if arguments.warm_standbys:
        TORCH.require(features.REBUILDABLE_GROUPS)
    for warning in filter(None, (untested("Python", platform.python_version(), *PYTHON), TORCH.warning())):
        job_log.warning(f"warning: {warning}")


def check_torchrun(arguments: argparse.Namespace) -> tuple[int, int, int]:
    """Check torchrun's options, so that a mistake gives one line instead of torch's traceback.

    It also sets torchrun's default for OMP_NUM_THREADS, which avoids torchrun's banner about it.

    Returns:
        The minimum and maximum number of hosts, and the number of processes per host.
    """
    from torch.distributed.elastic.multiprocessing import Std
    from torch.distributed.run import determine_local_world_size, parse_min_max_nnodes

    try:
        least, most = parse_min_max_nnodes(arguments.nnodes)
    except RuntimeError, ValueError:
        raise ConfigError(f"--nnodes must be N or MIN:MAX, got {arguments.nnodes!r}") from None
    if not 0 < least <= most:
        raise ConfigError(f"--nnodes must be at least 1, with MIN not above MAX, got {arguments.nnodes!r}")
    if least > limits.HOSTS:
        raise ConfigError(f"--nnodes {arguments.nnodes} is above the limit of {limits.HOSTS} hosts")
    try:
        Redundancy.parse(arguments.redundancy, least)
    except ConfigError as error:
        raise ConfigError(f"--redundancy: {error.message}") from None
    try:
        processes = determine_local_world_size(arguments.nproc_per_node)
    except ValueError as error:
        raise ConfigError(f"--nproc-per-node: {error}") from None
    if processes < 1:
        raise ConfigError(f"--nproc-per-node must be at least 1, got {processes}")
    if processes > limits.PROCESSES_PER_HOST:
        raise ConfigError(f"--nproc-per-node {processes} is above the limit of {limits.PROCESSES_PER_HOST}")
    for name in ("redirects", "tee"):
        try:
            Std.from_str(getattr(arguments, name))
        except ValueError:
            raise ConfigError(f"--{name} must be 0..3 or RANK:0..3,..., got {getattr(arguments, name)!r}") from None
    if arguments.module and arguments.no_python:
        raise ConfigError("--module and --no-python cannot be used together")
    if processes > 1:
        os.environ.setdefault("OMP_NUM_THREADS", "1")
    return least, most, processes


def _check_script(arguments: argparse.Namespace) -> None:
    script = arguments.training_script
    if arguments.module:
        before = list(sys.path)
        if not sys.flags.safe_path:
            sys.path.insert(0, os.getcwd())  # as `python -m` will in the ranks
        try:
            found = importlib.util.find_spec(script) is not None
        except ImportError, ValueError:
            found = False
        finally:
            sys.path[:] = before
        if not found:
            raise ConfigError(f"no module named {script}")
    elif not arguments.no_python and not os.path.exists(script):
        raise ConfigError(f"no such script: {script}")


def launch(arguments: argparse.Namespace, run: LocalRun, early: Sequence[int] = ()) -> None:
    """Run the job to its end. `early` lists signals that arrived before the handlers were installed.

    Raises:
        Stopped: The exit code is not 0.
    """
    from torch.distributed.elastic.multiprocessing.api import SignalException

    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)  # so that --tee into a pipe or file is not delayed
    run.default_folder = not (arguments.log_dir or arguments.events or arguments.job_id)
    folder = RunFolder(arguments, run.options.job)
    run.events, run.folder = folder.events, folder.folder
    if arguments.max_restarts is None:
        arguments.max_restarts = 0
    is_signalled = False
    try:
        arguments.signals_to_handle = _without_hangup(arguments.signals_to_handle)
        os.environ[torch_compat.SIGNALS] = arguments.signals_to_handle  # for the ranks
        with _signals(arguments.signals_to_handle, run), _agent(run), _monitored(arguments, run):
            for number in tuple(early):
                signal.raise_signal(number)
            _take_part(arguments, run)
        code, reason = after_finish(run.disk)
        if arguments.experiment and not arguments.protect and run.local and not (run.host and run.host.protects):
            job_log.warning("warning: nothing was protected: the program used neither protect() nor holdfast.Trainer")
    except _expected_errors() as error:
        code, reason = _outcome(error, arguments, run)
        is_signalled = isinstance(error, SignalException)
        reason = in_typed_options(reason, arguments.implied)
    finally:
        folder.tidy()
    if run.host is not None and run.events is not None and run.events.is_file() and is_log_of(run.events, run.host.job):
        fields = {"exit_code": code, "meaning": exits.MEANINGS.get(code, ""), "reason": reason.partition("\n")[0]}
        log = EventLog(run.events)
        log.write({"event": "exit", "job": run.host.job, "name": run.host.name, **fields})
        log.flush()
    if code:
        raise Stopped(code, reason, is_error=not (is_signalled and code == exits.AGAIN))


def _expected_errors() -> tuple[type[Exception], ...]:
    """The exceptions with which a job can end. Any other exception is a bug and keeps its traceback."""
    from torch.distributed import DistError
    from torch.distributed.elastic.multiprocessing.api import SignalException
    from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
    from torch.distributed.elastic.rendezvous import RendezvousError

    return ChildFailedError, SignalException, RendezvousError, DistError, HoldfastError


def _outcome(error: Exception, arguments: argparse.Namespace, run: LocalRun) -> tuple[int, str]:
    """The exit code and reason for a job that ended with one of `_expected_errors()`."""
    from torch.distributed.elastic.multiprocessing.api import SignalException
    from torch.distributed.elastic.multiprocessing.errors import ChildFailedError

    unstarted = not (run.host or arguments.run_path)
    if isinstance(error, ChildFailedError):
        return exits.FAILED, f"the job failed\n{error}"
    if isinstance(error, SignalException):
        return after_stop(error.sigval.name, run.disk, saved=run.saved or unstarted)
    if isinstance(error, JobInterrupted):
        return after_interruption(str(error), run.disk)
    if isinstance(error, HoldfastError):
        return error.exit_code, str(error)
    reason = f"the rendezvous failed: {(str(error) or type(error).__name__).splitlines()[0]}"
    if not _hosts_are_missing(error):
        return exits.FAILED, reason
    return (exits.AGAIN, reason) if unstarted else after_interruption(reason, run.disk)


def _hosts_are_missing(error: BaseException) -> bool:
    """Whether torch's rendezvous timed out or lost its store. A port in use does not count: a retry would fail too."""
    from torch.distributed import DistNetworkError, DistStoreError
    from torch.distributed.elastic.rendezvous import RendezvousConnectionError, RendezvousTimeoutError

    kinds = RendezvousTimeoutError, RendezvousConnectionError, DistStoreError, DistNetworkError
    return isinstance(error, kinds) and "failed to listen" not in f"{error} {error.__cause__}"


def _take_part(arguments: argparse.Namespace, run: LocalRun) -> None:
    """Start a job with the other hosts, or join the running job as a spare."""
    from ..agent.spare import serve_as_spare

    if run.local:
        torch_compat.use_store(bound_store)
    elif arguments.nnodes not in ("1", "1:1"):
        if arguments.rdzv_file:
            return _meet_by_file(arguments, run)
        if scheduler_env.dns_may_lag(os.environ):
            await_name(run.options.endpoint, run.options.host_wait_s)
        place(arguments, run.admission)
    if not serve_as_spare(arguments, run):
        _start(arguments, run)


def _start(arguments: argparse.Namespace, run: LocalRun) -> None:
    from torch.distributed import run as torchrun
    from torch.distributed.elastic.multiprocessing.errors import record

    if arguments.nnodes not in ("1", "1:1"):
        run.saving = run.saving.refreshed()
    run.saving.check_history()  # only at a start: a running job already has its own checkpoints there
    torch_compat.default_to_free_port(arguments)
    record(torchrun.run)(arguments)


def _meet_by_file(arguments: argparse.Namespace, run: LocalRun) -> None:
    """Like `_take_part`, through --rdzv-file. It leaves the job's exit code in the file for hosts that are still
    queued.
    """
    from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
    from torch.distributed.run import parse_min_max_nnodes

    from ..agent.rendezvous.file import FileRendezvous
    from ..agent.spare import serve

    least, most = parse_min_max_nnodes(arguments.nnodes)
    last_call = re.search(r"last_call_timeout=(\d+)", arguments.rdzv_conf)
    run_id = "" if arguments.rdzv_id == "none" else arguments.rdzv_id
    path = Path(arguments.rdzv_file).absolute()
    rendezvous = FileRendezvous(path, run_id, run.options, run.admission, lambda: run.host)
    code, finished = None, False
    try:
        least = least if run.options.max_hosts else max(least, 2)  # only an elastic job grows from one host
        met = rendezvous.meet(least, most, int(last_call[1]) if last_call else LAST_CALL_S, spare=arguments.spare)
        if isinstance(met, int):
            job_log.warning(
                f"job {run_id} has already ended with exit code {met}; use another --rdzv-id to start a new one"
            )
            raise Stopped(met)
        run.options = replace(run.options, tie_folder=str(rendezvous.tie_folder()))
        if isinstance(met, Bootstrap):
            serve(arguments, run, met)
        else:
            arguments.rdzv_backend, arguments.rdzv_endpoint, arguments.rdzv_id = "static", met.endpoint, met.run_id
            arguments.nnodes, arguments.node_rank = str(met.hosts), met.rank
            arguments.local_addr = own_address(run.options.local_address, met.endpoint)
            run.options = replace(run.options, endpoint=met.endpoint)
            _start(arguments, run)
        code, finished = after_finish(run.disk)[0], True
    except (HoldfastError, ChildFailedError) as error:
        code = _outcome(error, arguments, run)[0]
        raise
    finally:
        rendezvous.close(None if code == exits.AGAIN else code, finished=finished)  # a requeued job resumes


@contextlib.contextmanager
def _monitored(arguments: argparse.Namespace, run: LocalRun) -> Iterator[None]:
    """Report waits and serve metrics. This starts before the rendezvous, which may outlast a liveness probe."""
    from ..agent.telemetry.waits import HostWaits

    waits = HostWaits(run, _rendezvous_wait(arguments, run))
    with waits.announced(), contextlib.ExitStack() as stack:
        if bind := arguments.metrics:
            from ..agent.telemetry.metrics import serving

            if run.local and bind.isdecimal() and not arguments.rdzv_file:  # a cluster's probes come from elsewhere
                bind = f"{LOOPBACK}:{bind}"
            server = serving(
                bind,
                lambda: not run.host or run.host.is_alive(),
                lambda: run.host.status() if run.host else None,
                waits.why_stalled,
                waits.seconds,
            )
            stack.enter_context(server)
        yield


def _rendezvous_wait(arguments: argparse.Namespace, run: LocalRun) -> str:
    from ..agent.rendezvous.store_deadlines import join_timeout_s

    if arguments.run_path or (arguments.nnodes in ("1", "1:1") and not (arguments.spare or arguments.join)):
        return ""
    if arguments.rdzv_file:
        then = f"this host exits after {run.options.host_wait_s:g} s (--host-wait)"
    elif arguments.spare:
        then = "a spare waits until the job starts"
    else:
        then = f"this host exits after {join_timeout_s(arguments.rdzv_backend, arguments.rdzv_conf):g} s (--rdzv-conf)"
    return f"waiting for the other hosts at {arguments.rdzv_file or arguments.join or run.options.endpoint}; {then}"


def _agent(run: LocalRun) -> contextlib.AbstractContextManager[None]:
    """Replace torch's agent with Holdfast's."""
    from ..agent.torch_agent import HoldfastAgent

    torch_compat.hide_closing_signal_logs()
    return torch_compat.use_agent(partial(HoldfastAgent, run=run))


def _without_hangup(names: str) -> str:
    """Remove SIGHUP from the stop signals under nohup, so that the job outlives its terminal.

    Other ignored signals are not removed: a shell ignores SIGINT in commands that a script starts with &, and `kill
    -INT` must still stop those.
    """
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        return names
    signal.signal(signal.SIGHUP, lambda number, frame: None)  # unlike SIG_IGN, ranks do not inherit a handler
    return ",".join(name for name in names.split(",") if name.strip() != "SIGHUP")


@contextlib.contextmanager
def _signals(names: str, run: LocalRun) -> Iterator[None]:
    """Make stop signals raise from the beginning, because torch installs its handlers only when the ranks start."""
    from torch.distributed.elastic.multiprocessing.api import SignalException

    received = False

    def is_ending() -> bool:
        return run.host is not None and run.host.ending

    def stop(number: int, frame: FrameType | None) -> None:
        # Schedulers often signal twice, so only Ctrl-C interrupts the last checkpoint at once (write_limit.py).
        nonlocal received
        run.signals.record(number, time.monotonic())
        if number == signal.SIGINT or not (received or is_ending()):
            error = SignalException(f"got signal {number}", sigval=signal.Signals(number))
            if not received:
                received = True
                lost_signal.start(error)
            run.signals.interrupt(error)

    lost_signal = LostSignalCheck(run.signals, is_ending)
    known = [name.strip() for name in names.split(",") if name.strip() in signal.Signals.__members__]
    before = {name: signal.signal(signal.Signals[name], stop) for name in known}
    try:
        with torch_compat.use_signal_handler(stop):
            yield
    finally:
        lost_signal.close()
        for name, handler in before.items():
            signal.signal(signal.Signals[name], handler)


def _print_error(error: str, label: str = "error: ") -> None:
    """Print the error, if any. A closed pipe must not change the exit code: a scheduler's signal also kills a `tee`."""
    error = printable(without_secrets(error), keep="\n\t")
    for stream, text in ((sys.stdout, ""), (sys.stderr, error and f"{line_break()}holdfast: {label}{error}\n")):
        try:
            print(text, end="", file=stream, flush=True)
        except OSError:
            discard(stream.fileno())  # otherwise Python's own flush exits with 120


def resolve_command(argv: Sequence[str]) -> UserCommand:
    """Resolve the command behind the options, and adopt its launcher's environment. Raises ConfigError."""
    command = unwrap(argv, os.environ)
    for name in os.environ.keys() - command.environment.keys():
        del os.environ[name]
    os.environ.update(command.environment)
    return command


def main(argv: Sequence[str] | None = None) -> int:
    """Entry point of `holdfast run`. Returns the exit code."""
    # PID 1 never receives a signal for which it has no handler, and raising here would break the import of torch.
    early: list[int] = []
    handler = signal.signal(signal.SIGTERM, lambda number, frame: early.append(number))
    ensure_temporary_folder()
    for name in env.OF_RANK if env.AGENT in os.environ else ():  # a rank of another job has started this one
        os.environ.pop(name, None)
    fork_server = run = None
    starts_again = False
    try:
        INTERPRETER.require(features.RUN)
        command = resolve_command(sys.argv[1:] if argv is None else argv)
        argv, handover = command.argv, LauncherRestart(command)
        # With a shared store, ranks that torchrun restarts read the dead ranks' addresses and fail with gloo.
        ranks_open_store = os.environ.get(UNSHARED_STORE) == "1"
        os.environ.setdefault(UNSHARED_STORE, "1")
        _choose_heuristics(early_arguments(argv)[0].get("--heuristics", ""))
        fork_server = begin_early(argv, os.environ)  # first, so that it imports torch while this process does
        # If the first host is lost, torch's C++ rendezvous code would print a stack trace for every failed request.
        quiet = CPP_LOG not in os.environ
        os.environ.setdefault(CPP_LOG, "ERROR")
        if command.launcher:
            check_conflicts(build_parser(), command)
        arguments, run = parse(argv)
        os.environ.pop(env.HANDED_OVER, None)
        run.fork_server = fork_server
        run.postpones_standbys = is_postponed(early_arguments(argv)[0], len(os.sched_getaffinity(0)))
        run.ranks_open_store = ranks_open_store
        if ranks_open_store and run.local:
            job_log.warning(f"warning: {UNSHARED_STORE}=1 opens rank 0's store to the network, and is not needed")
        if quiet:
            del os.environ[CPP_LOG]  # torch has read it by now, and the ranks must not inherit it
        with handover.offered(arguments, run):
            launch(arguments, run, early)
        starts_again = handover.is_requested
    except Stopped as stopped:
        _print_error(stopped.message, label="error: " if stopped.is_error else "")
        return stopped.code
    except HoldfastError as error:
        _print_error(str(error))
        return error.exit_code
    except KeyboardInterrupt:
        return 130  # nothing had started
    finally:
        if fork_server is not None:
            fork_server.close()
        # srun --kill-on-bad-exit signals all hosts when the first one exits, which must not replace the exit code.
        has_run = run is not None and run.host is not None and not starts_again
        signal.signal(signal.SIGTERM, signal.SIG_IGN if has_run else handler)
        gc.freeze()  # saves half a second of garbage collection over torch's objects at exit
    if starts_again and (early or run.signals.times_s):  # A host that is ending only records a signal.
        _print_error("stopped by a signal", label="")
        return exits.AGAIN
    handover.start_again()
    return 0


if __name__ == "__main__":
    sys.exit(main())
