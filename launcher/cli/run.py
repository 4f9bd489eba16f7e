"""`holdfast run`: torchrun's command line and behaviour, plus ours.

    argv ──▶ torchrun's parser + our options ──▶ checks (exit 2 before anything starts)
         ──▶ torch.distributed.run.run, with our agent in the place of torch's LocalElasticAgent

Exit codes are those of proto/exit_codes.py.
What the user got wrong is one line on stderr. Not here: supervision (torch_agent.py, supervisor.py).
"""

from __future__ import annotations

import argparse
import contextlib
import difflib
import gc
import importlib.util
import io
import os
import re
import secrets
import signal
import sys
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

from .. import job_registry as registry
from .. import scheduler_env as scheduler
from ..agent import torch_compat
from ..agent.exit_code import JobInterrupted, after_finish, after_interruption, after_stop
from ..agent.forkserver.import_env import Settings, settings_of_program
from ..agent.forkserver.standby_pool import begin_early
from ..agent.rendezvous.bootstrap import Bootstrap, await_name, own_address, place
from ..agent.run_context import LocalRun, RunFolder
from ..agent.services.checkpoint_options import Saving, check_history, plan_saving
from ..event_log import EventLog
from ..options import MANAGED_BUDGET
from ..processes import tell
from .arguments import add_options, job_options, parse_on_cluster, unused_run_options

LAST_CALL_S: Final = 30.0  # torchrun's
CPP_LOG: Final = "TORCH_CPP_LOG_LEVEL"

EXAMPLES: Final = """\
examples:
  holdfast run --nproc-per-node 4 train.py --config llama.toml
  holdfast run --nproc-per-node 4 --standbys 2 --log-dir logs --tee 3 train.py
  holdfast run --nproc-per-node 4 -m package.train
  holdfast run --nproc-per-node 4 --checkpoint-dir runs/a --checkpoint-every 500 --resume latest train.py
  holdfast run --nproc-per-node 4 --faults rank=2,step=5,at=backward:3,kind=kill train.py
  holdfast run --nproc-per-node 8 --min-ranks 6 train.py                    (goes on with 6 if no more can be had)
  holdfast run --nnodes 8 --nproc-per-node 4 --rdzv-endpoint host0:29400 --redundancy rs:6+2 train.py   (on 8 hosts)
  holdfast run --nnodes 8 --rdzv-file /shared/a/rendezvous --metrics 9400 train.py      (on 8 or more:
  docs/guides/clusters.md)

Every option of torchrun works as there. When a rank dies or hangs, a script with holdfast.protect() goes on at the last
step with all ranks started again, and with holdfast.Trainer only that rank is replaced. Others run as under torchrun.
"""


class Stopped(Exception):
    """The run ended with an exit code that is not 0; `message`, if any, was not printed yet."""

    def __init__(self, code: int, message: str = "") -> None:
        super().__init__(message)
        self.code = code
        self.message = message


def build_parser() -> argparse.ArgumentParser:
    """torchrun's parser with our options added."""
    from torch.distributed.run import get_args_parser

    parser: argparse.ArgumentParser = get_args_parser()
    parser.prog = "holdfast run"
    parser.description = "Run a distributed training script and keep it running while its processes fail."
    parser.epilog = f"{EXAMPLES}\n{exits.HELP}"
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.error = partial(_refuse, parser)  # type: ignore[method-assign]
    for action in parser._actions:
        if action.dest == "max_restarts":
            action.help = (
                f"Lost ranks that are made up for before the job fails (default {MANAGED_BUDGET}); for scripts without "
                "holdfast.protect() and holdfast.Trainer: restarts of the whole group, as torchrun's (default 0)."
            )
            if action.default == 0:
                action.default = None  # else PET_MAX_RESTARTS has set it
    add_options(parser)
    return parser


def _refuse(parser: argparse.ArgumentParser, message: str) -> NoReturn:
    """One line; with the nearest option for one that does not exist."""
    unknown = re.search(r"unrecognized arguments: (-\S+)", message)
    if unknown:
        name = unknown[1].partition("=")[0]
        known = [option for action in parser._actions for option in action.option_strings]
        near = difflib.get_close_matches(name, known, n=1)
        message = f"unknown option {name}" + (f"; did you mean {near[0]}?" if near else "")
    elif "training_script" in message:
        message = "no script given"
    raise Stopped(exits.USAGE, f"{message} (see holdfast run --help)")


@uncollected()  # it imports torch
def parse(argv: Sequence[str]) -> tuple[argparse.Namespace, LocalRun]:
    """Arguments for torch, and what is ours. Raises ConfigError, Stopped; starts nothing."""
    arguments = parse_on_cluster(build_parser(), argv, os.environ)
    options = job_options(arguments)
    least, most, processes = _check_torchrun(arguments)
    if most == 1 and options.min_ranks > processes:  # of several hosts, others may have more
        raise ConfigError(f"--min-ranks {options.min_ranks} is more than the job's {processes} ranks")
    unused = unused_run_options(arguments, most)
    if least < most and arguments.recovery == "exact" and arguments.snapshots == "on":
        most = 1 if arguments.standalone else most  # nobody could find its rendezvous
        options = replace(options, min_ranks=options.min_ranks or least * processes, max_hosts=most)
    _check_script(arguments)
    if any(one.job == options.job for one in registry.list_jobs()):
        raise ConfigError(f"a job {options.job!r} already runs on this machine")
    settings = _settings(arguments)
    if settings.open:
        options = replace(options, standbys=0)
    token = os.environ.get(env.TOKEN) or secrets.token_hex(16)
    saving = plan_saving(arguments, most)
    end_time = scheduler.end_time(os.environ)
    if unused:
        tell(f"warning: {'; '.join(unused)}")
    return arguments, LocalRun(options=options, token=token, saving=saving, settings=settings.given, end_time=end_time)


def _check_torchrun(arguments: argparse.Namespace) -> tuple[int, int, int]:
    """What torch would answer with a traceback, answered with a line; and its defaults without its banner.

    Returns the least and the most hosts, and the processes of each.
    """
    from torch.distributed.elastic.multiprocessing import Std
    from torch.distributed.run import determine_local_world_size, parse_min_max_nnodes

    try:
        least, most = parse_min_max_nnodes(arguments.nnodes)
    except (RuntimeError, ValueError):
        raise ConfigError(f"--nnodes is N or MIN:MAX, got {arguments.nnodes!r}") from None
    if not 0 < least <= most:
        raise ConfigError(f"--nnodes must be at least 1 and rising, got {arguments.nnodes!r}")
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
            raise ConfigError(f"--{name} is 0..3 or RANK:0..3,..., got {getattr(arguments, name)!r}") from None
    if arguments.module and arguments.no_python:
        raise ConfigError("--module and --no-python exclude each other")
    if processes > 1:
        os.environ.setdefault("OMP_NUM_THREADS", "1")
    return least, most, processes


def _check_script(arguments: argparse.Namespace) -> None:
    script = arguments.training_script
    if arguments.module:
        with _path_of_ranks():
            try:
                found = importlib.util.find_spec(script) is not None
            except (ImportError, ValueError):
                found = False
        if not found:
            raise ConfigError(f"no module named {script}")
    elif not arguments.no_python and not os.path.exists(script):
        raise ConfigError(f"no such script: {script}")


def _settings(arguments: argparse.Namespace) -> Settings:
    """What the script does to its environment before it imports torch; told if that cannot be known before it runs."""
    script, settings = arguments.training_script, Settings()
    if arguments.standbys and not arguments.no_python:
        settings = settings_of_program(script, is_module=arguments.module)
    if settings.open:
        tell(
            f"{script} sets {settings.open} as it runs, and torch reads it when it is imported: ranks start as fresh "
            "processes, in seconds; set outside of the script it costs nothing"
        )
    return settings


@contextlib.contextmanager
def _path_of_ranks() -> Iterator[None]:
    """sys.path as `python -m` will have it."""
    before = list(sys.path)
    if not sys.flags.safe_path:
        sys.path.insert(0, os.getcwd())
    try:
        yield
    finally:
        sys.path[:] = before


def launch(arguments: argparse.Namespace, run: LocalRun, early: Sequence[int] = ()) -> None:
    """Run the job to its end. Raises Stopped for every end but a good one. `early`: signals that came before."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)  # --tee into a pipe or a file: lines as they come
    run.default_folder = not (arguments.log_dir or arguments.events or arguments.job_id)
    folder = RunFolder(arguments, run.options.job)
    run.events, run.folder = folder.events, folder.folder
    if arguments.max_restarts is None:
        arguments.max_restarts = 0
    try:
        arguments.signals_to_handle = _without_hangup(arguments.signals_to_handle)
        with _signals(arguments.signals_to_handle, run), _agent(run), _metrics(arguments.metrics, run):
            for number in tuple(early):
                signal.raise_signal(number)
            _take_part(arguments, run)
        code, reason = after_finish(run.disk)
    except _ends() as error:
        code, reason = _outcome(error, arguments, run)
    finally:
        folder.tidy()
    if run.host is not None and run.events is not None and run.events.is_file():
        told = {"exit_code": code, "meaning": exits.MEANINGS.get(code, ""), "reason": reason.partition("\n")[0]}
        EventLog(run.events).write({"event": "exit", "job": run.host.job, "name": run.host.name, **told})
    if code:
        raise Stopped(code, reason)


def _ends() -> tuple[type[Exception], ...]:
    """The exceptions with which a job ends. Any other is a bug, and keeps its traceback."""
    from torch.distributed import DistError
    from torch.distributed.elastic.multiprocessing.api import SignalException
    from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
    from torch.distributed.elastic.rendezvous import RendezvousError

    return ChildFailedError, SignalException, RendezvousError, DistError, HoldfastError


def _outcome(error: Exception, arguments: argparse.Namespace, run: LocalRun) -> tuple[int, str]:
    """Exit code and reason of a job that ended with one of _ends()."""
    from torch.distributed.elastic.multiprocessing.api import SignalException
    from torch.distributed.elastic.multiprocessing.errors import ChildFailedError

    unstarted = not (run.host or run.memory or arguments.run_path)
    if isinstance(error, ChildFailedError):
        return exits.FAILED, f"the job failed\n{error}"
    if isinstance(error, SignalException):
        return after_stop(error.sigval.name, run.disk, saved=run.saved or unstarted)
    if isinstance(error, JobInterrupted):
        return after_interruption(str(error), run.disk)
    if isinstance(error, HoldfastError):
        return error.exit_code, str(error)
    reason = f"no rendezvous: {(str(error) or type(error).__name__).splitlines()[0]}"
    if not _hosts_are_missing(error):
        return exits.FAILED, reason
    return (exits.AGAIN, reason) if unstarted else after_interruption(reason, run.disk)


def _hosts_are_missing(error: BaseException) -> bool:
    """Whether torch's rendezvous waited in vain or lost its store. A port that is taken stays so at the next start."""
    from torch.distributed import DistNetworkError, DistStoreError
    from torch.distributed.elastic.rendezvous import RendezvousConnectionError, RendezvousTimeoutError

    kinds = RendezvousTimeoutError, RendezvousConnectionError, DistStoreError, DistNetworkError
    return isinstance(error, kinds) and "failed to listen" not in f"{error} {error.__cause__}"


def _take_part(arguments: argparse.Namespace, run: LocalRun) -> None:
    """Start a job with the other hosts, or serve the one that runs."""
    from ..agent.spare import serve_as_spare

    if arguments.nnodes not in ("1", "1:1"):
        if arguments.rdzv_file:
            return _meet_by_file(arguments, run)
        if scheduler.names_come_late(os.environ):
            await_name(run.options.endpoint, run.options.host_wait_s)
        place(arguments)
    if not serve_as_spare(arguments, run):
        _start(arguments, run)


def _start(arguments: argparse.Namespace, run: LocalRun) -> None:
    from torch.distributed import run as torchrun
    from torch.distributed.elastic.multiprocessing.errors import record

    from ..agent.memory_dir.lifecycle import save_to_disk

    _check_history(run.saving)
    try:
        record(torchrun.run)(arguments)
    finally:
        if run.memory is not None:  # it was on its way from one set of hosts to the next
            run.saved = save_to_disk(run.memory, run.saving, run.folder) or run.saved
            run.memory.close()


def _meet_by_file(arguments: argparse.Namespace, run: LocalRun) -> None:
    """As _take_part, and leave the job's exit code in the file for hosts that are still queued."""
    from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
    from torch.distributed.run import parse_min_max_nnodes

    from ..agent.rendezvous.file import FileRendezvous
    from ..agent.spare import serve

    least, most = parse_min_max_nnodes(arguments.nnodes)
    last_call = re.search(r"last_call_timeout=(\d+)", arguments.rdzv_conf)
    run_id = "" if arguments.rdzv_id == "none" else arguments.rdzv_id
    path = Path(arguments.rdzv_file).absolute()
    rendezvous = FileRendezvous(path, run_id, run.options, lambda: run.host)
    code, finished = None, False
    try:
        least = least if run.options.max_hosts else max(least, 2)  # only an elastic job grows from one host
        met = rendezvous.meet(least, most, int(last_call[1]) if last_call else LAST_CALL_S, spare=arguments.spare)
        if isinstance(met, int):
            tell(f"job {run_id} has ended already, with exit code {met}; another --rdzv-id starts a new one")
            raise Stopped(met)
        if isinstance(met, Bootstrap):
            serve(arguments, run, met)
        else:
            arguments.rdzv_backend, arguments.rdzv_endpoint, arguments.rdzv_id = "static", met.endpoint, met.run_id
            arguments.nnodes, arguments.node_rank = str(met.hosts), met.rank
            arguments.local_addr = own_address(run.options.local_address, met.endpoint)
            run.options, run.saving = replace(run.options, endpoint=met.endpoint), run.saving.refreshed()
            _start(arguments, run)
        code, finished = after_finish(run.disk)[0], True
    except (HoldfastError, ChildFailedError) as error:
        code = _outcome(error, arguments, run)[0]
        raise
    finally:
        rendezvous.close(None if code == exits.AGAIN else code, finished=finished)  # a job that is requeued resumes


def _metrics(bind: str, run: LocalRun) -> contextlib.AbstractContextManager[object]:
    """From before the rendezvous, which may take longer than a liveness probe waits."""
    if not bind:
        return contextlib.nullcontext()
    from ..agent.telemetry.metrics import serving

    return serving(bind, lambda: not run.host or run.host.is_alive(), lambda: run.host.status() if run.host else None)


def _check_history(saving: Saving) -> None:
    """Of a job that starts now: one that runs already has its history in the folder."""
    if saving.folder is not None:
        check_history(saving.folder, saving.start, asked=bool(saving.asked))


@contextlib.contextmanager
def _agent(run: LocalRun) -> Iterator[None]:
    """Our agent in the place of torch's, if torch is as we know it."""
    from ..agent.torch_agent import HoldfastAgent

    torch_compat.hide_closing_signal_logs()
    mismatch = torch_compat.missing_internals()
    if mismatch is not None:
        tell(f"{mismatch}: ranks are not replaced, this is plain torchrun")
        yield
        return
    with torch_compat.use_agent(partial(HoldfastAgent, run=run)):
        yield


def _without_hangup(names: str) -> str:
    """The signals that end the job; SIGHUP is none of them under nohup, and the job outlives its terminal.

    Only that one: a shell also ignores SIGINT for what a script starts with &, and `kill -INT` is to end that, too.
    """
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        return names
    signal.signal(signal.SIGHUP, lambda number, frame: None)  # unlike "ignored" it ends here: ranks start without it
    return ",".join(name for name in names.split(",") if name.strip() != "SIGHUP")


@contextlib.contextmanager
def _signals(names: str, run: LocalRun) -> Iterator[None]:
    """Death signals raise from the beginning: torch sets its handlers only when the ranks start."""
    from torch.distributed.elastic.multiprocessing.api import SignalException

    heard = False

    def stop(number: int, frame: FrameType | None) -> None:
        # Schedulers often say it twice, and the last checkpoint must not be broken off. Ctrl-C may do that.
        nonlocal heard
        if number == signal.SIGINT or not (heard or (run.host is not None and run.host.ending)):
            heard = True
            raise SignalException(f"got signal {number}", sigval=signal.Signals(number))

    known = [name.strip() for name in names.split(",") if name.strip() in signal.Signals.__members__]
    before = {name: signal.signal(signal.Signals[name], stop) for name in known}
    try:
        with torch_compat.use_signal_handler(stop):
            yield
    finally:
        for name, handler in before.items():
            signal.signal(signal.Signals[name], handler)


def _last_words(error: str) -> None:
    """Print the error, if any. The exit code stands even if nobody reads: a scheduler's signal ends a `tee` too."""
    error = printable(error, keep="\n\t")
    for stream, text in ((sys.stdout, ""), (sys.stderr, error and f"holdfast: error: {error}\n")):
        try:
            print(text, end="", file=stream, flush=True)
        except OSError:
            discard(stream.fileno())  # else Python's own flush exits with 120


def main(argv: Sequence[str] | None = None) -> int:
    """Entry point of `holdfast run`; returns the exit code."""
    argv = sys.argv[1:] if argv is None else list(argv)
    # Stock restarts of the whole group find the dead ranks' addresses in the shared store and fail with gloo.
    os.environ.setdefault("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "1")
    # As PID 1 a process never gets a signal that it has no handler for; and to raise would break torch's import.
    early: list[int] = []
    handler = signal.signal(signal.SIGTERM, lambda number, frame: early.append(number))
    zygote = begin_early(argv, os.environ)  # what takes longest first: it imports while we do
    # The first host may be lost: torch's rendezvous in C++ would print a stack for each word it cannot say to it.
    quiet = CPP_LOG not in os.environ
    os.environ.setdefault(CPP_LOG, "ERROR")
    run = None
    try:
        arguments, run = parse(argv)
        run.zygote = zygote
        if quiet:
            del os.environ[CPP_LOG]  # read by now, and not meant for the ranks
        launch(arguments, run, early)
    except Stopped as stopped:
        _last_words(stopped.message)
        return stopped.code
    except HoldfastError as error:
        _last_words(str(error))
        return error.exit_code
    except KeyboardInterrupt:
        return 130  # nothing had started
    finally:
        if zygote is not None:
            zygote.close()
        # srun --kill-on-bad-exit signals all hosts when the first has ended: that must not replace the exit code.
        signal.signal(signal.SIGTERM, signal.SIG_IGN if run is not None and run.host is not None else handler)
        gc.freeze()  # Python looks for garbage when it ends, in all that torch made too: half a second
    return 0


if __name__ == "__main__":
    sys.exit(main())
