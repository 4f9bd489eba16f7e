"""The zygote, `python -m holdfast.launcher.agent.forkserver.server FD`: imports torch once, then forks warm standbys.

    agent ──"fork" + socket──▶ zygote ──fork──▶ (intermediate, exits) ──fork──▶ standby, now the agent's child
    agent ◀──────{"ready": pid}──────────────────────────────────────────────── standby
    agent ──{env, argv, cwd} + log descriptors──▶ standby ──▶ runs the script as __main__

A fresh process needs 1-2.4 s until torch is imported; a standby needs under a millisecond to its first line.
The zygote only imports: it starts no thread, opens no channel, makes no group, and runs no operation on
tensors, since one parallel region before a fork makes every child hang in its first matmul. Lifelines: the
zygote ends at EOF of FD, a standby at EOF of its own socket; neither outlives the agent.
"""

from __future__ import annotations

import argparse
import contextlib
import ctypes
import gc
import importlib
import json
import os
import pkgutil
import re
import select
import signal
import socket
import sys
import weakref
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NoReturn

from holdfast.ckpt.ipc.sockets import readable
from holdfast.ckpt.util.gc_pause import uncollected

from .import_env import apply
from .run_script import HEADER, Assignment, become, run_to_exit

FORK: Final = b"fork"
PRELOADED: Final = (
    "torch",
    "torch.distributed",
    "torch.distributed.tensor",
    "torch.optim",
    "torch._dynamo",  # the first optimizer step imports it: 1.5 s (measured)
    "torch.utils.data",
    "numpy",
    "grpc",
    "google.protobuf",
    "safetensors.torch",
    "xxhash",
    "holdfast.proto.gen.control_pb2_grpc",
)
WHO: Final = frozenset(("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_RANK", "CUDA_VISIBLE_DEVICES"))
"""Variables that are another process' in each rank."""
OWN_PACKAGES: Final = ("holdfast.runtime", "holdfast.ckpt.memory", "holdfast.proto")


# ---- zygote ----------------------------------------------------------------------------------------------


@uncollected()
def preload(modules: Sequence[str]) -> None:
    """Import what ranks need. What is missing is left to the ranks: they will say it better."""
    for name in (*PRELOADED, *_own_modules(), *modules):
        try:
            importlib.import_module(name)
        except Exception as error:  # any module of any user: none of them may cost all the others
            if name in modules or not isinstance(error, ImportError):
                print(f"[holdfast] standbys cannot preload {name}: {error}", file=sys.stderr)


def settle() -> None:
    """All is imported: prepare what forks share."""
    # What libraries would clean up when their process ends is the zygote's, not each rank's: 40 ms with torch's.
    finalize: Any = weakref.finalize
    for finalizer in list(finalize._registry):
        finalizer.atexit = False
    # Never scanned again, in any child: the pages stay shared and a collection in a rank stays cheap.
    gc.freeze()


@dataclass(frozen=True, slots=True)
class Imported:
    """What the ranks of a job have imported, and what they had set in their environment by then."""

    modules: tuple[str, ...]
    environment: dict[str, str | None]
    """Variables that all ranks have set to the same; None: taken away."""
    own: tuple[str, ...]
    """Variables that not all have set to the same."""

    @staticmethod
    def of(modules: Sequence[str], ranks: Sequence[tuple[Mapping[str, str], Mapping[str, str]]]) -> Imported:
        """`ranks`: the environment that each was started with, and the one that it has now."""
        changed: list[dict[str, str | None]] = [
            {name: now.get(name) for name in began.keys() | now.keys() if began.get(name) != now.get(name)}
            for began, now in ranks
        ]
        names = sorted({name for one in changed for name in one})
        own = [name for name in names if any(name not in one or one[name] != changed[0][name] for one in changed)]
        return Imported(tuple(modules), {name: changed[0][name] for name in names if name not in own}, tuple(own))

    def encode(self) -> bytes:
        """As the zygote gets it."""
        return json.dumps([self.modules, self.environment, self.own]).encode()

    def set_environment(self) -> None:
        """Libraries read it when they are imported: HF_HOME, for one."""
        for name, value in self.environment.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value


@uncollected()
def import_learnt(learnt: Imported, without: Collection[str]) -> set[str]:
    """Import what the ranks of this job have imported, but for these packages. Returns packages that must not be.

    What all forks are to share may neither start a thread nor a device, nor ask who it is: the forks will be ranks, and
    this process is none.
    """
    wrong: set[str] = set()
    who = WHO.union(learnt.own)
    kind: Any = type(os.environ)
    read = kind.__getitem__

    def heard(self: Any, name: str) -> Any:
        if name in who:
            wrong.update(_being_imported())
        return read(self, name)

    kind.__getitem__ = heard
    try:
        for name in learnt.modules:
            package = name.partition(".")[0]
            if package in without or name in sys.modules:
                continue
            before = _threads_and_devices()
            try:
                importlib.import_module(name)
            except Exception as error:  # a rank can import it, and will
                if name == package:  # a part of one may need the order in which the script came to it
                    print(f"[holdfast] standbys cannot preload {name}: {error}", file=sys.stderr)
            if _threads_and_devices() > before:
                wrong.add(package)
    finally:
        kind.__getitem__ = read
    return wrong - set(without)


def _threads_and_devices() -> int:
    cuda: Any = sys.modules.get("torch.cuda")
    return len(os.listdir("/proc/self/task")) + (cuda is not None and cuda.is_initialized())


def _being_imported() -> set[str]:
    """Installed packages whose modules are running at this moment: each of them imports the next."""
    found, frame = set(), sys._getframe(1)
    while frame.f_back is not None:
        frame = frame.f_back
        if frame.f_code.co_name == "<module>":
            found.add(str(frame.f_globals.get("__name__")).partition(".")[0])
    return found - sys.stdlib_module_names - {"__main__", "holdfast"}


def _own_modules() -> list[str]:
    names: list[str] = []
    for package in OWN_PACKAGES:
        try:
            path = importlib.import_module(package).__path__
        except ImportError:
            continue
        found = pkgutil.walk_packages(path, package + ".", onerror=lambda name: None)
        # Programs are for other processes. What is public is there in a checkout only, and imports Lightning.
        names += [module.name for module in found if not re.search(r"\.(__main__|manager|public\b.*)$", module.name)]
    return names


def serve(control: socket.socket) -> socket.socket:
    """Fork on request until the agent is gone, then end. Returns in each standby: its socket."""
    while True:
        try:
            data, descriptors, _, _ = socket.recv_fds(control, 64, 1)
        except ConnectionError:
            data = b""
        if not data:
            os._exit(0)
        child = os.fork()
        if child == 0:
            control.close()
            ordinary_signals()
            middle = os.getpid()
            if os.fork():
                os._exit(0)  # its child becomes the agent's, which can then wait for it
            os.setsid()
            show("standby")
            _await_end(middle)
            return socket.socket(fileno=descriptors[0])
        for descriptor in descriptors:
            os.close(descriptor)
        os.waitpid(child, 0)


def ordinary_signals() -> None:
    """The zygote is deaf, and a shell may have had the agent ignore some: a rank must hear that it is to end."""
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT):
        signal.signal(number, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)


def _await_end(parent: int) -> None:
    """Wait until our parent has ended. An agent that heard of us before could not wait for us, and took us for lost."""
    try:
        pidfd = os.pidfd_open(parent)
    except ProcessLookupError:
        return
    poller = select.poll()
    poller.register(pidfd, select.POLLIN)
    if os.getppid() == parent:  # else it has ended, and the number may be another's
        poller.poll()
    os.close(pidfd)


def show(what: str) -> None:
    """What `ps` shows this process as, cut to the room that the zygote's arguments took. The environment stays."""
    try:
        from setproctitle import setproctitle
    except ImportError:
        return
    setproctitle(f"holdfast {what}")


# ---- standby ---------------------------------------------------------------------------------------------


def warm_up() -> None:
    """Run one tiny training step: the first one in a process costs 30-50 ms more than the next (measured).

    In the standby, never in the zygote; and only where no device is, whose driver would be initialised before
    the assignment tells which device it is. The generator's state is put back.
    """
    if "torch" not in sys.modules or os.path.exists("/dev/nvidiactl") or os.path.exists("/dev/kfd"):
        return
    try:
        _tiny_step()
    except Exception as error:  # a torch that cannot do this will tell the user in the user's own code
        print(f"[holdfast] standby not warmed up: {type(error).__name__}: {error}", file=sys.stderr)


@contextlib.contextmanager
def _single_thread(before: int) -> Iterator[None]:
    """No other thread may come to be: a process that the script forks would wait for it in its first matmul.

    Asks OpenMP itself, since torch.set_num_threads leaves more changed than the number.
    """
    openmp = ctypes.CDLL(None)
    openmp.omp_set_num_threads(1)
    try:
        yield
    finally:
        openmp.omp_set_num_threads(before)


def _tiny_step() -> None:
    import torch
    from torch.nn import functional

    with _single_thread(torch.get_num_threads()), torch.random.fork_rng(devices=[]):
        layers = [torch.nn.Embedding(8, 8), torch.nn.LayerNorm(8), torch.nn.Linear(8, 8)]
        parameters = [parameter for layer in layers for parameter in layer.parameters()]
        optimizer = torch.optim.AdamW(parameters, lr=1e-3)
        tokens = torch.zeros(1, 2, 4, dtype=torch.long)
        hidden = layers[1](layers[0](tokens))
        hidden = functional.scaled_dot_product_attention(hidden, hidden, hidden, is_causal=True)
        logits = functional.gelu(layers[2](hidden)).flatten(0, 2)
        functional.cross_entropy(logits, tokens.flatten()).backward()
        torch.nn.utils.clip_grad_norm_(parameters, 1.0)
        optimizer.step()


def await_assignment(agent: socket.socket) -> Assignment:
    """Say that we are warm and wait. Ends this process if the agent goes away or needs us no more."""
    try:
        agent.sendall(json.dumps({"ready": os.getpid()}).encode() + b"\n")
        if not readable(agent):
            warm_up()  # nobody waits for us; an assignment that comes meanwhile loses nothing by it
        data, descriptors, _, _ = socket.recv_fds(agent, HEADER.size, 2)
        if not data:
            os._exit(0)
        data += _receive(agent, HEADER.size - len(data))
        body = _receive(agent, HEADER.unpack(data)[0])
    except ConnectionError:
        os._exit(0)
    assignment = Assignment.decode(body)
    for descriptor, target in zip(descriptors, (1, 2), strict=False):
        os.dup2(descriptor, target)
        os.close(descriptor)
    agent.close()
    return assignment


def _receive(agent: socket.socket, size: int) -> bytes:
    parts = bytearray()
    while len(parts) < size:
        part = agent.recv(size - len(parts))
        if not part:
            os._exit(0)
        parts += part
    return bytes(parts)


def main() -> NoReturn:
    """Entry point: the zygote, and in each fork of it a standby and then a rank."""
    parser = argparse.ArgumentParser(prog="holdfast-zygote", description="forks warm standbys for the agent")
    parser.add_argument("fd", type=int, help="descriptor of the socket to the agent")
    parser.add_argument("--preload", default="", help="modules to import besides ours, separated by commas")
    parser.add_argument("--learnt", type=int, default=-1, help="descriptor of what ranks have imported")
    parser.add_argument("--without", action="append", default=[], help="a package that must not be imported here")
    parser.add_argument("--settings", type=json.loads, default=(), help="what the script does to its environment")
    parser.add_argument("--room", help="any text: what `ps` shows of ranks is as long as all these arguments at most")
    arguments = parser.parse_args()
    began = dict(os.environ)
    show("zygote")
    if not sys.flags.safe_path:
        sys.path.pop(0)  # `python -m` put the working directory there; a script gets its own folder
    # Same meaning as for a rank: --preload finds modules beside the working directory's code.
    control = socket.socket(fileno=arguments.fd)
    os.set_inheritable(arguments.fd, False)
    modules = [name for name in arguments.preload.split(",") if name]
    if modules and not sys.flags.safe_path:
        sys.path.insert(0, os.getcwd())
    apply(arguments.settings)
    preload(modules)
    if modules and not sys.flags.safe_path:
        sys.path.remove(os.getcwd())
    if arguments.learnt >= 0:
        learnt = Imported(*json.loads(os.pread(arguments.learnt, 1 << 24, 0)))
        learnt.set_environment()
        if wrong := import_learnt(learnt, arguments.without):
            # Each time there are more that are left out, so this ends.
            os.set_inheritable(arguments.fd, True)
            more = [word for package in sorted(wrong) for word in ("--without", package)]
            os.execve(sys.executable, [*sys.orig_argv, *more], began)
        os.close(arguments.learnt)
    settle()
    agent = serve(control)
    told = await_assignment(agent)
    program = become(told)
    show(f"rank {told.environment.get('RANK', '?')}: {' '.join(told.argv)}")
    run_to_exit(program)


if __name__ == "__main__":
    main()
