"""The fork server, which imports torch once and forks standbys. Run it with `python -m` and a descriptor.

    agent ──"fork" + socket──▶ server ──fork──▶ (intermediate, exits) ──fork──▶ standby, now the agent's child
    agent ◀──────{"ready": pid}──────────────────────────────────────────────── standby
    agent ──{env, argv, cwd} + log descriptors──▶ standby ──▶ runs the script as __main__

A fresh process needs 1-2.4 s to import torch, while a standby reaches the script's first line in under a millisecond.
The server only imports. It starts no thread, opens no channel, creates no process group and runs no tensor operation,
because one parallel region before a fork makes every child hang in its first matmul. The server and each standby exit
when their socket closes, so neither outlives the agent.
"""

import argparse
import contextlib
import ctypes
import gc
import importlib
import json
import os
import pkgutil
import re
import signal
import socket
import sys
import weakref
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from typing import Any, Final, NoReturn

from holdfast.ckpt.ipc.sockets import readable
from holdfast.ckpt.util.gc_pause import uncollected
from holdfast.proto.linux import ProcessHandle
from holdfast.proto.log import job_log
from holdfast.runtime import registry
from holdfast.runtime.base.repeat.code import watch_imports
from holdfast.runtime.base.repeat.patches import search_in_advance

from .import_env import import_with
from .recorded_imports import Imported, driver_is_initialised, import_recorded, script_arguments
from .run_script import HEADER, Assignment, become, run_to_exit, show, show_assignment

FORK: Final = b"fork"
LEARN: Final = b"learn"
STARTS_OVER: Final = b"starts over"
"""The only message to the agent: the server is about to repeat all its imports."""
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
OWN_PACKAGES: Final = ("holdfast.runtime.base", "holdfast.runtime.protect", "holdfast.ckpt.memory", "holdfast.proto")
"""The ranks of a Trainer report its modules, so that other jobs never load them."""


# ---- fork server-----------------------------------------------------------------------------------------


@uncollected()
def preload(modules: Sequence[str], argv: Sequence[str] = ()) -> str | None:
    """Import what the ranks need. A missing module is left for the ranks to report.

    Returns:
        The first of `modules` that initialises a GPU's driver, after which no fork could use the GPU, or that
        reads arguments that differ between ranks.
    """
    was_initialised = driver_is_initialised()
    for name in (*PRELOADED, *_own_modules(), *modules):
        wrong: dict[str, str] = {}
        if name in modules:  # It may be the user's, and a fork must know which version it has.
            watch_imports()
        try:
            with script_arguments(argv if name in modules else (), wrong):
                importlib.import_module(name)
        except (Exception, SystemExit) as error:  # a user's module may raise anything, and must not prevent the others
            if name in modules or not isinstance(error, ImportError):
                job_log.warning(f"standbys cannot preload {name}: {error}")
        if name in modules and not was_initialised and driver_is_initialised():
            wrong[name] = "it initialises the GPU's driver"
        if name in modules and wrong:
            job_log.warning(f"standbys cannot preload {name}: {wrong.popitem()[1]}")
            return name
    return None


def settle() -> None:
    """After all imports, prepare the state that the forks share."""
    # The libraries' exit-time finalizers belong to the fork server. Running torch's in each rank would take 40 ms.
    finalize: Any = weakref.finalize
    for finalizer in list(finalize._registry):
        finalizer.atexit = False
    search_in_advance()
    _build_conversion_table()
    # No child scans these objects again, so their pages stay shared and garbage collection in a rank stays cheap.
    gc.freeze()


def _build_conversion_table() -> None:
    """The first from_pretrained() of a process compiles the patterns of all architectures: 0.3 s (measured)."""
    with contextlib.suppress(KeyError, AttributeError, TypeError):  # The ranks use another release, or none.
        sys.modules["transformers.conversion_mapping"].get_checkpoint_conversion_mapping("")


def _own_modules() -> list[str]:
    names: list[str] = []
    for package in (*OWN_PACKAGES, *registry.packages()):
        try:
            path = importlib.import_module(package).__path__
        except ImportError:
            continue
        found = pkgutil.walk_packages(path, package + ".", onerror=lambda name: None)
        # Skip programs of other processes, modules that import a framework, and the forms of state of others.
        skipped = r"\.(__main__|manager|(transformers|torchtitan)\.(integration|progress)|forms\..*)$"
        names += [module.name for module in found if not re.search(skipped, module.name)]
    return names


def serve(control: socket.socket, learn: Callable[[int], None]) -> socket.socket:
    """Fork on request, and exit when the agent is gone. It returns only in a standby, with that standby's socket.

    `learn` imports the modules that the file with the given descriptor lists.
    """
    while True:
        try:
            data, descriptors, _, _ = socket.recv_fds(control, 64, 1)
        except ConnectionError:
            data = b""
        if not data:
            os._exit(0)
        if data == LEARN:
            learn(descriptors[0])
            continue
        child = os.fork()
        if child == 0:
            control.close()
            ordinary_signals()
            middle = os.getpid()
            if os.fork():
                os._exit(0)  # the agent inherits the child, and can then wait for it
            os.setsid()
            show("standby")
            _await_end(middle)
            return socket.socket(fileno=descriptors[0])
        for descriptor in descriptors:
            os.close(descriptor)
        os.waitpid(child, 0)


def ordinary_signals() -> None:
    """Restore default signal handling. The fork server blocks signals, and the agent may have inherited SIG_IGN."""
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT):
        signal.signal(number, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)


def _await_end(parent: int) -> None:
    """Wait for the parent to exit. Until then the agent cannot wait for this process, and would consider it lost."""
    with contextlib.suppress(ProcessLookupError), ProcessHandle(parent) as process:
        if os.getppid() == parent:  # otherwise it has exited, and its pid may have been reused
            process.exited(None)


# ---- standby ---------------------------------------------------------------------------------------------


def warm_up() -> None:
    """Do in advance what is slow only the first time in a process. This runs in the standby, never in the fork server.

    That includes one tiny training step, because the first takes 30-50 ms longer than the next (measured). It is
    skipped on hosts with a GPU, whose driver would be initialised before the assignment selects the device. The RNG
    state is restored afterwards.
    """
    if "torch" not in sys.modules or os.path.exists("/dev/nvidiactl") or os.path.exists("/dev/kfd"):
        return
    try:
        _tiny_step()
    except Exception as error:  # a real problem will show again in the user's own code
        job_log.warning(f"standby not warmed up: {type(error).__name__}: {error}")


@contextlib.contextmanager
def _single_thread(before: int) -> Iterator[None]:
    """Keep OpenMP from starting threads. A process that the script forks would wait for them in its first matmul.

    It calls OpenMP directly, because torch.set_num_threads changes more than the thread count.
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


def await_assignment(agent: socket.socket, *, first: bool = True) -> Assignment:
    """Report readiness and wait for an assignment. Exits if the agent is gone or discards this standby."""
    try:
        with contextlib.suppress(BrokenPipeError):  # the agent has sent the assignment early, or is gone
            agent.sendall(json.dumps({"ready": os.getpid()}).encode() + b"\n")
        if first and not readable(agent):
            warm_up()  # no assignment is waiting, and one that arrives meanwhile would pay this cost anyway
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
    if not assignment.waits:
        agent.close()
    return assignment


def await_promotion(agent: socket.socket, first: Assignment) -> None:
    """Wait, as a warm standby, to become the rank. The variables that the script's setup has set are preserved."""
    for stream in (sys.stdout, sys.stderr):
        stream.flush()
    final = await_assignment(agent, first=False)
    os.environ.update({name: now for name, now in final.environment.items() if first.environment.get(name) != now})
    show_assignment(final)


def _receive(agent: socket.socket, size: int) -> bytes:
    parts = bytearray()
    while len(parts) < size:
        part = agent.recv(size - len(parts))
        if not part:
            os._exit(0)
        parts += part
    return bytes(parts)


def main() -> NoReturn:
    """Entry point of the fork server. Each fork continues here as a standby and then as a rank."""
    parser = argparse.ArgumentParser(prog="holdfast-zygote", description="forks warm standbys for the agent")
    parser.add_argument("fd", type=int, help="descriptor of the socket to the agent")
    parser.add_argument("--preload", default="", help="modules to import besides Holdfast's, separated by commas")
    parser.add_argument("--recorded", type=int, default=-1, help="descriptor of a file that lists the ranks' imports")
    parser.add_argument("--without", action="append", default=[], help="a package that must not be imported here")
    parser.add_argument("--settings", type=json.loads, default={}, help="the script's changes to its environment")
    parser.add_argument("--argv", type=json.loads, default=(), help="the script's name and arguments")
    parser.add_argument("--room", help="padding: a rank's title in `ps` cannot be longer than these arguments")
    arguments = parser.parse_args()
    began = dict(os.environ)
    show("zygote")
    if not sys.flags.safe_path:
        sys.path.pop(0)  # `python -m` put the working directory there, but a script gets its own folder
    # As in a rank, --preload also finds modules in the working directory.
    control = socket.socket(fileno=arguments.fd)
    os.set_inheritable(arguments.fd, False)
    modules = [name for name in arguments.preload.split(",") if name and name not in arguments.without]
    if modules and not sys.flags.safe_path:
        sys.path.insert(0, os.getcwd())
    with uncollected():
        import_with(arguments.settings)

    def restart_without(names: Collection[str], *options: str) -> NoReturn:
        # Each restart excludes more modules, so this terminates.
        with contextlib.suppress(OSError):  # Without an agent, serve() exits.
            control.send(STARTS_OVER)
        os.set_inheritable(arguments.fd, True)
        more = [word for name in sorted(names) for word in ("--without", name)]
        os.execve(sys.executable, [*sys.orig_argv, *more, *options], began)

    if unsafe := preload(modules, arguments.argv):
        restart_without([unsafe])
    if modules and not sys.flags.safe_path:
        sys.path.remove(os.getcwd())

    def learn(descriptor: int) -> None:
        wrong = import_recorded(Imported(*json.loads(os.pread(descriptor, 1 << 24, 0))), arguments.without)
        settle()
        if wrong:
            for package, why in sorted(wrong.items()):
                job_log.debug(f"standbys cannot preload {package}: {why}")
            os.set_inheritable(descriptor, True)
            restart_without(wrong, "--recorded", str(descriptor))
        os.close(descriptor)

    if arguments.recorded >= 0:
        learn(arguments.recorded)
    settle()
    agent = serve(control, learn)
    assignment = await_assignment(agent)
    if assignment.waits:
        os.register_at_fork(after_in_child=agent.close)  # otherwise the agent would not notice this process's death
    program = become(assignment, partial(await_promotion, agent, assignment) if assignment.waits else None)
    show_assignment(assignment)
    run_to_exit(program)


if __name__ == "__main__":
    main()
