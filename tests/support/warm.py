"""Starts programs as forks of a process that has imported torch, in milliseconds instead of 2 to 4 s of CPU time.

    warm.Popen([sys.executable, "-m", "holdfast.launcher.cli", "run", ...], env=..., cwd=..., stdout=...)
        │ command, environment, descriptors                    behaves like subprocess.Popen
        ▼
    image (started at first use) ──fork──▶ agent ──fork──▶ its fork server ──fork──▶ ranks
        └── waits for its forks and reports their exit status

The image is the launcher's own fork server module plus the agent's imports. A fork becomes the program just as a
standby becomes a rank. Other programs, and `python -c`, are started as by subprocess.Popen. Tests of the start-up
itself use subprocess.Popen. /proc/PID/environ of a fork shows the environment of its image.

Its agents assume that the script sets no variable for torch, so they also fork the first ranks. As on a machine with a
spare core, they never postpone their fork server, which could then no longer be a fork.
The workers of a test run share their images, which exit with that run. An image with further modules is a fork of
the one that lacks the last of them, so lists that begin alike share their imports. Snapshot managers and parity
services that a test starts itself come from an image without torch, which is much cheaper to fork.
"""

import contextlib
import ctypes
import fcntl
import functools
import gc
import hashlib
import importlib
import inspect
import json
import os
import re
import runpy
import secrets
import select
import shutil
import signal
import socket
import subprocess
import sys
import traceback
import warnings
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final, NoReturn

from holdfast.proto.linux import ProcessHandle

# What `holdfast run` and torchrun import on the way to their first rank.
AGENT: Final = (
    "holdfast.launcher.agent.torch_agent",
    "holdfast.launcher.agent.spare",
    "holdfast.launcher.cli.arguments",
    "holdfast.launcher.cli.run",
    "holdfast.runtime.trainer",  # A real fork server imports it when the first ranks have reported it.
    "torch.distributed.elastic.rendezvous.c10d_rendezvous_backend",
    "torch.distributed.elastic.rendezvous.dynamic_rendezvous",
    "torch.distributed.pipelining",
    "torch.distributed.run",
)
IMPORTED_AT_USE: Final = (
    "cryptography.hazmat.backends.openssl",
    "encodings.idna",
    "torch.distributed.algorithms.ddp_comm_hooks",
    "torch.distributed.checkpoint",
    "torch.distributed.fsdp",
    "torch.profiler._cupti_monitor",
    "torch.utils.serialization",
)
"""Many ranks would import these after the fork. A release of the library may lack one."""
IMPORTED_BY: Final = {"lightning": ("s3fs",)}
"""The same for the images with one of these modules. Lightning asks whether its folder is in an object store."""
SEARCHED_CLASSES: Final = {
    "torch.nn.parallel": "DistributedDataParallel",
    "transformers.trainer": "Trainer",
    "transformers.modeling_utils": "PreTrainedModel",
}
"""By module. Each rank's search for state would disassemble their methods."""
LIBRARIES: Final = ("torch.", "sympy.", "numpy.", "scipy.", "pandas.", "transformers.", "peft.", "holdfast.")
SERVICES: Final = (
    "holdfast.launcher.coordinator",
    "holdfast.ckpt.parity",
    "holdfast.ckpt.memory.manager",
    "holdfast.ckpt.saver",
)
"""These take up to a third of a second to import, and every host runs them."""
TORCHLESS_SERVICES: Final = ("holdfast.ckpt.parity", "holdfast.ckpt.memory.manager")
TORCHLESS: Final = "WARM_MODULES_TORCHLESS"
"""Environment variable: the image imports only those services."""
# Read when Python, torch or gRPC start, so a program with different values gets its own image.
READ_AT_IMPORT: Final = ("OMP_", "PYTHON", "TORCH_", "GRPC_", "MKL_", "DS_", "WARM_MODULES")
READ_AT_USE: Final = ("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "TORCH_NCCL_HEARTBEAT_TIMEOUT_SEC")
MODULES: Final = "WARM_MODULES"
"""Environment variable: the image also imports these modules, which are separated by commas."""
MODELS: Final = [
    f"transformers.models.{name}.modeling_{name}" for name in ("llama", "gpt2", "deepseek_v3", "qwen3_moe")
]
TRANSFORMERS: Final = ",".join(["peft", "transformers.trainer", *MODELS])
"""The value of MODULES for jobs with transformers, so that they share one image. It starts no GPU driver."""
LIGHTNING: Final = f"{TRANSFORMERS},lightning"
RANKS: Final = "WARM_RANKS"
"""Environment variable: this many of the ranks that plain torchrun starts are forked too; by default, the first."""
PROGRAMS: Final = ("holdfast.", "torch.distributed.run", "deepspeed.checkpoint.")
PIPES: Final = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
EXECUTE: Final = subprocess.Popen._execute_child
REQUEST_BYTES_MOST: Final = 1 << 20
SHARED_RUN: Final = os.environ.get("PYTEST_XDIST_TESTRUNUID", "")[:16]
OWNER: Final = os.getppid() if SHARED_RUN else os.getpid()
SOCKETS: Final = Path("/tmp", f"images-{OWNER}-{SHARED_RUN or secrets.token_hex(8)}")
USED_S: Final[list[float]] = []
"""The processor time of each finished fork with its children. An image's first also includes the imports."""


class Popen(subprocess.Popen):
    """A subprocess.Popen that forks from the image where it can, also under `nsenter` (see `_enter`)."""

    def __init__(self, command: Sequence[str], *, image: str = "", **options: Any) -> None:
        """Only a job's own processes name the `image`, which then adds the fork's processor time to its next report."""
        self._image = image
        self._status: socket.socket | None = None
        super().__init__(list(command), **options)

    def _execute_child(self, *given: Any) -> None:
        call = inspect.signature(EXECUTE).bind(self, *given).arguments
        environment = dict(os.environ if call["env"] is None else call["env"])
        program = _python_program(call["args"])
        if program is None or call["preexec_fn"] or call["pass_fds"] or call["shell"]:
            super()._execute_child(*given)
            return
        ends = ("p2cread", 0), ("c2pwrite", 1), ("errwrite", 2)
        streams = [standard if call[name] == -1 else call[name] for name, standard in ends]
        argv, is_module, enter = program
        request = [environment, argv, is_module, str(call["cwd"] or os.getcwd()), call["start_new_session"], enter]
        ours, theirs = socket.socketpair()
        with theirs:
            message = {"program": request, "is_in_job": bool(self._image)}
            _send(self._image or _image_for(argv[0], environment), message, [*streams, theirs.fileno()])
        self._status = ours
        self.pid = int(ours.recv(64))
        self._child_created = True
        self._close_pipe_fds(*(call[name] for name in PIPES))

    def _internal_poll(self, _deadstate: int | None = None, **_: Any) -> int | None:
        if self._status is None:
            return super()._internal_poll(_deadstate)
        if self.returncode is None and self._waitpid_lock.acquire(False):
            try:
                pid, status = self._try_wait(os.WNOHANG)
                if pid:
                    self._handle_exitstatus(status)
            finally:
                self._waitpid_lock.release()
        return self.returncode

    def _try_wait(self, wait_flags: int) -> tuple[int, int]:
        """Return (pid, status) like os.waitpid. The image is the parent, and reports the status of its fork."""
        if self._status is None:
            return super()._try_wait(wait_flags)
        poller = select.poll()
        poller.register(self._status, select.POLLIN)
        if not poller.poll(0 if wait_flags else None):
            return 0, 0
        with self._status:
            # There is no answer if the image was killed and its forks are orphans.
            status, used_s = self._status.recv(64).split() or (signal.SIGKILL, 0)
        USED_S.append(float(used_s))
        return self.pid, int(status)


def run(command: Sequence[Any], *, deadline_s: float = 600.0, **options: Any) -> None:
    """Like subprocess.run() with check=True."""
    with Popen(command, **options) as process:
        try:
            if code := process.wait(deadline_s):
                raise subprocess.CalledProcessError(code, command)
        finally:
            process.kill()


def _python_program(command: Sequence[str]) -> tuple[list[str], bool, list[str]] | None:
    """For a Python program: its arguments, whether the first is a module, and its `nsenter` prefix. Otherwise None."""
    words = [str(word) for word in command]
    enter = words[: words.index(sys.executable)] if sys.executable in words else words
    words = words[len(enter) + 1 :]
    if not words or (enter and enter[0] != "nsenter"):
        return None
    is_module = words[0] == "-m"
    words = words[is_module:]
    if words[0].startswith("-") or (is_module and not words[0].startswith(PROGRAMS)):
        return None
    return words, is_module, enter


def _send(image: str, message: dict[str, Any], descriptors: list[int]) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as connection:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, REQUEST_BYTES_MOST)
        connection.connect(image)
        socket.send_fds(connection, [json.dumps(message).encode()], descriptors)


def _image_for(program: str, environment: dict[str, str]) -> str:
    """The address of the program's image."""
    modules = environment.get(MODULES, "")
    if program in TORCHLESS_SERVICES and not modules:
        return _image(environment | {TORCHLESS: "1"})
    return _image(environment)


def _image(environment: dict[str, str]) -> str:
    """The address of an image that has imported everything with this environment. Starts one if necessary."""
    names = sorted(name for name in environment if name.startswith(READ_AT_IMPORT) and name not in READ_AT_USE)
    read = {name: environment[name] for name in names if environment[name]}
    SOCKETS.mkdir(0o700, exist_ok=True)
    path = str(SOCKETS / hashlib.sha256(repr(read).encode()).hexdigest()[:12])
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as theirs, open(f"{path}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if os.path.exists(path):
            return path
        theirs.bind(path)
        others = {name: value for name, value in os.environ.items() if not name.startswith(READ_AT_IMPORT)}
        earlier, _, last = read.get(MODULES, "").rpartition(",")
        if last:
            _send(_image(read | {MODULES: earlier}), {"module": last, "environment": others}, [theirs.fileno()])
            return path
        room = "." * 1000  # a fork's title in `ps` cannot be longer than these arguments
        subprocess.Popen(
            [sys.executable, "-u", str(Path(__file__).resolve()), str(theirs.fileno()), str(OWNER), room],
            pass_fds=[theirs.fileno()],
            env={**others, **read, "SPT_NOENV": "1", "GRPC_ENABLE_FORK_SUPPORT": "0"},
            cwd=Path(__file__).parents[2],  # The test's folder may be gone when a fork of this image imports more.
            start_new_session=True,
        )
    return path


# ---- the image -----------------------------------------------------------------------------------------------


def serve(control: socket.socket, owner: ProcessHandle, reported_s: float = 0.0) -> NoReturn:
    """Fork on request and report exit statuses, until the test run has ended."""
    forks: dict[int, tuple[ProcessHandle, socket.socket, bool]] = {}  # by descriptor; the socket awaits the status
    watched = select.poll()
    watched.register(control, select.POLLIN)
    watched.register(owner, select.POLLIN)
    while True:
        ready = {descriptor for descriptor, _ in watched.poll()}
        for ended in ready & forks.keys():
            fork, waits, is_in_job = forks.pop(ended)
            watched.unregister(ended)
            with fork, waits, contextlib.suppress(OSError):  # the client may be gone
                status = os.waitpid(fork.pid, 0)[1]
                used_s = 0.0 if is_in_job else sum(os.times()[:4]) - reported_s
                reported_s += used_s
                waits.send(f"{status} {used_s:.3f}".encode())
        if owner.fileno() in ready:
            shutil.rmtree(Path(control.getsockname()).parent, ignore_errors=True)
            os._exit(0)
        if control.fileno() in ready:
            request, descriptors, _, _ = socket.recv_fds(control, REQUEST_BYTES_MOST, 4)
            message = json.loads(request)
            if "module" in message:
                unreported_s = sum(os.times()[:4]) - reported_s
                reported_s += unreported_s
                _fork_image(message, descriptors[0], owner.pid, unreported_s)
                continue
            pid = os.fork()
            if not pid:
                if TORCHLESS not in os.environ:
                    _fork_probes(control.getsockname())
                _be(message["program"], descriptors)
            waits = socket.socket(fileno=descriptors.pop())
            fork = ProcessHandle(pid)
            forks[fork.fileno()] = fork, waits, message["is_in_job"]
            watched.register(fork, select.POLLIN)
            with contextlib.suppress(OSError):
                waits.send(str(pid).encode())
            for descriptor in descriptors:
                os.close(descriptor)


def _fork_image(message: dict[str, Any], control: int, owner: int, unreported_s: float) -> None:
    """Start an image with one more module. It takes over the time that its parent has not reported yet."""
    if os.fork():
        os.close(control)
        return
    os.setsid()
    _close_all_but(control)
    os.environ.update(message["environment"])
    gc.disable()
    fork_server.preload([message["module"]])
    _import_installed(IMPORTED_BY.get(message["module"], ()))
    _settle()
    serve(socket.socket(fileno=control), ProcessHandle(owner), -unreported_s)


def _import_installed(names: Sequence[str]) -> None:
    for name in names:
        with contextlib.suppress(ImportError):
            importlib.import_module(name)


def _settle() -> None:
    """Fill the caches that each fork would fill. A fork pays for every page whose objects it merely reads."""
    from holdfast.runtime.base.objects.ownership import assigned_by

    assigned_by(
        getattr(sys.modules[module], name) for module, name in SEARCHED_CLASSES.items() if module in sys.modules
    )
    _pack_module_names()
    for folder in sys.path_importer_cache.keys() - set(sys.path):
        del sys.path_importer_cache[folder]
    for name in [name for name in sys.modules if name.startswith(LIBRARIES)]:
        is_own(name)
    fork_server.settle()
    gc.enable()


def _pack_module_names() -> None:
    """Replace the keys of sys.modules with adjacent copies. Every rank lists them, and most have a page each."""
    copies = ("\0".join(sys.modules) + "\0") * 4  # The first ones fill the gaps in the heap.
    for name in copies.split("\0")[-len(sys.modules) - 1 : -1]:
        sys.modules[name] = sys.modules.pop(name)


def _fork_probes(image: str) -> None:
    """Have an agent get its GPU probes, which need torch, from the image. By then it has threads and cannot fork."""
    from holdfast.launcher.agent.ranks import device_check

    def start(command: Sequence[str], *, env: dict[str, str], **options: Any) -> subprocess.Popen:
        if "--gpu" not in command:
            return subprocess.Popen(command, env=env, **options)
        no_rank = {name: value for name, value in env.items() if not name.startswith("HOLDFAST_")}
        program = [word for word in command if word != "-P"]
        return Popen(program, image=image, env=no_rank, start_new_session=True, **options)

    device_check.subprocess = SimpleNamespace(**vars(subprocess) | {"Popen": start})


def _be(request: list[Any], descriptors: list[int]) -> NoReturn:
    """Become the requested program."""
    environment, argv, is_module, cwd, session, enter = request
    if session:
        os.setsid()
    for number, descriptor in enumerate(descriptors[:3]):
        os.dup2(descriptor, number)
    _close_all_but()
    if enter:
        _enter(enter)
    subprocess.Popen._execute_child = _fork_service if argv[0].startswith("holdfast.") else EXECUTE
    if argv[0] == "torch.distributed.run":
        waiting = [_fork_rank() for _ in range(int(environment.get(RANKS) or _ranks_per_host(argv)))]
        subprocess.Popen._execute_child = lambda popen, *given: _assign_rank(waiting, popen, *given)
    sys.modules.pop(_main_of(argv[0]), None)  # runpy would warn
    program = fork_server.become(fork_server.Assignment(environment, argv, is_module, cwd))
    fork_server.show(" ".join(argv))  # not a rank
    fork_server.run_to_exit(program)


def _ranks_per_host(argv: Sequence[str]) -> int:
    given = re.search(r"--nproc.per.node[ =](\d+)", " ".join(argv))
    return int(given[1]) if given and "--no-python" not in argv else 0


def _fork_rank() -> tuple[int, socket.socket]:
    """Fork a child that waits to become a rank, before torchrun has started any threads."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    if pid := os.fork():
        theirs.close()
        return pid, ours
    os.setsid()
    _close_all_but(theirs.fileno())
    if not (request := theirs.recv(REQUEST_BYTES_MOST)):
        os._exit(0)
    _be(json.loads(request), [])


def _assign_rank(waiting: list[tuple[int, socket.socket]], popen: subprocess.Popen, *given: Any) -> None:
    """Run torchrun's `python -u script ...` in a waiting child, or in a fresh process if none is left."""
    if not waiting:
        EXECUTE(popen, *given)
        return
    call = inspect.signature(EXECUTE).bind(popen, *given).arguments
    (popen.pid, child), popen._child_created = waiting.pop(), True
    with child:
        child.send(json.dumps([call["env"], call["args"][2:], False, os.getcwd(), False, []]).encode())


def _main_of(name: str) -> str:
    """The module that `python -m name` runs, once `name` is imported."""
    return f"{name}.__main__" if hasattr(sys.modules.get(name), "__path__") else name


def _close_all_but(*kept: int) -> None:
    """Close the descriptors that subprocess.Popen closes in a child."""
    for name in os.listdir("/proc/self/fd"):
        if int(name) > 2 and int(name) not in kept:
            with contextlib.suppress(OSError):  # the one that listed them
                os.close(int(name))


def _enter(command: list[str]) -> None:
    """Do what `nsenter --net=NAME [unshare --uts --mount sh -ec SCRIPT sh HOSTNAME SHM HOSTS]` does in hosts.py."""
    libc = ctypes.CDLL(None, use_errno=True)

    def call(name: str, *arguments: Any) -> None:
        if getattr(libc, name)(*arguments):
            raise OSError(ctypes.get_errno(), f"{name}{arguments}")

    new_mounts, new_names, new_network, bind, recursive, private = 0x20000, 0x4000000, 0x40000000, 4096, 16384, 1 << 18
    namespace = os.open(command[1].removeprefix("--net="), os.O_RDONLY)
    call("setns", namespace, new_network)
    os.close(namespace)
    if len(command) > 2:
        name, memory, hosts = (os.fsencode(word) for word in command[-3:])
        call("unshare", new_mounts | new_names)
        call("mount", b"none", b"/", None, recursive | private, None)
        call("sethostname", name, len(name))
        call("mount", memory, b"/dev/shm", None, bind, None)
        call("mount", hosts, b"/etc/hosts", None, bind, None)


def _fork_service(popen: subprocess.Popen, *given: Any) -> None:
    """Start an agent's first daemons as its forks. Once it uses gRPC, which cannot fork, start fresh processes."""
    call = inspect.signature(EXECUTE).bind(popen, *given).arguments
    words = call["args"]
    if not isinstance(words, list) or "".join(map(str, words[2:3])) not in SERVICES or "grpc._channel" in sys.modules:
        EXECUTE(popen, *given)
        return
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # Its store has threads.
        pid = os.fork()
    if pid:
        popen.pid, popen._child_created = pid, True
        popen._close_pipe_fds(*(call[name] for name in PIPES))
        return
    code = 1
    try:
        gc.freeze()  # collecting the agent's garbage would close descriptor numbers that are reused here
        os.setsid()
        for number, name in enumerate(("p2cread", "c2pwrite", "errwrite")):
            os.dup2(call[name], number)
        _close_all_but(*call["pass_fds"])
        os.environ.update(call["env"])
        sys.argv = words[2:]
        fork_server.show(" ".join(sys.argv))
        del sys.modules[_main_of(words[2])]
        runpy.run_module(words[2], run_name="__main__")
    except SystemExit as error:
        code = error.code
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(code or 0)


def _start_fork_server(
    start_fresh: Any, command: list[str], descriptors: list[int], environment: dict[str, str]
) -> Any:
    """Start the fork server as a fork of the agent, which has imported everything and has no threads yet."""
    from holdfast.launcher.agent.forkserver import server as fork_server
    from holdfast.launcher.processes import AdoptedProcess

    class Fork(AdoptedProcess):
        def kill(self) -> None:
            if self.poll() is None:
                os.kill(self.pid, signal.SIGKILL)

    if len(os.listdir("/proc/self/task")) > 1:
        return start_fresh(command, descriptors, environment)
    pid = os.fork()
    if not pid:
        os.setsid()
        _close_all_but(*descriptors)  # including the agent's end of `control`, which would hide the agent's exit
        subprocess.Popen._execute_child = EXECUTE
        os.environ.clear()
        os.environ.update(environment)
        sys.argv, sys.orig_argv = command[command.index("-m") + 1 :], command  # the server may execute itself again
        fork_server.main()
    return Fork(pid)


def _prepare_for_jobs() -> None:
    from holdfast.launcher.agent.forkserver.standby_pool import ForkServer
    from holdfast.launcher.agent.ranks.spawner import Spawner
    from holdfast.proto.net.tls import certificates

    Spawner.settings = {}
    ForkServer.start = staticmethod(functools.partial(_start_fork_server, ForkServer.start))
    fork_server._own_modules = functools.cache(fork_server._own_modules)
    fork_server.preload([*AGENT, *SERVICES])
    fork_server.preload([*map(_main_of, SERVICES)])
    _import_installed(IMPORTED_AT_USE)
    for name in ("holdfast.launcher.agent.forkserver.standby_pool", "holdfast.launcher.cli.run"):
        vars(sys.modules[name])["is_postponed"] = lambda *_: False
    certificates.derive("")  # OpenSSL builds its tables at first use.
    # torch finds this name for its log with inspect.stack(), which takes half of an agent's CPU time.
    rendezvous: Any = sys.modules["torch.distributed.elastic.rendezvous.dynamic_rendezvous"]
    rendezvous.get_method_name = lambda depth=2: sys._getframe(depth).f_code.co_name
    fork_server.warm_up = lambda: None  # Most standbys are never used.
    _settle()


def _prepare_for_services() -> None:
    _import_installed(["encodings.idna", *TORCHLESS_SERVICES])
    _import_installed([*map(_main_of, TORCHLESS_SERVICES)])
    gc.freeze()
    gc.enable()


if __name__ == "__main__":
    gc.disable()
    from holdfast.ckpt.parity import erasure
    from holdfast.launcher.agent.forkserver import server as fork_server
    from holdfast.runtime.base.compat.own_code import is_own

    if not sys.flags.safe_path:
        sys.path.pop(0)  # this file's folder; a program gets its own
    fork_server.show("image for tests")  # before any fork changes its environment, which ends the room for titles
    erasure.engine()  # Its self-test is half of a parity service's start.
    if TORCHLESS in os.environ:
        _prepare_for_services()
    else:
        _prepare_for_jobs()
    serve(socket.socket(fileno=int(sys.argv[1])), ProcessHandle(int(sys.argv[2])))
