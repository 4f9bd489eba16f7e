"""The early start of the fork server, the standby pool, and the imports that standbys learn from ranks."""

import json
import os
import socket
import subprocess
import sys
import textwrap
import threading
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from holdfast.launcher.agent.event_loop import Loop
from holdfast.launcher.agent.forkserver import fresh
from holdfast.launcher.agent.forkserver import standby_pool as standby
from holdfast.launcher.agent.forkserver.recorded_imports import Imported, import_recorded, script_arguments
from holdfast.launcher.agent.forkserver.run_script import HEADER, Assignment
from holdfast.launcher.agent.forkserver.standby_pool import ForkServer, Standby, StandbyPool, early_environment
from holdfast.launcher.agent.ranks.spawner import Program, Spawner
from holdfast.launcher.agent.ranks.watcher import Slot
from holdfast.launcher.processes import append_logs

pytestmark = pytest.mark.job


@pytest.mark.parametrize(
    ("argv", "threads"),
    [
        (["train.py"], None),
        (["--nproc-per-node", "1", "train.py"], None),
        (["--nproc-per-node", "4", "train.py"], "1"),
        (["--nproc_per_node=4", "train.py"], "1"),
        (["--standbys", "2", "--nproc-per-node=2", "train.py", "--nproc-per-node", "1"], "1"),
    ],
)
def test_the_early_fork_server_gets_torchruns_thread_count(argv: list[str], threads: str | None) -> None:
    assert early_environment(argv, {"A": "b"}) == {"A": "b"} | ({"OMP_NUM_THREADS": threads} if threads else {})


def test_the_launches_with_one_checkpoint_folder_have_one_hash_seed(monkeypatch: pytest.MonkeyPatch) -> None:
    def seed(*options: str, **variables: str) -> str:
        monkeypatch.setattr(fresh, "_agent", type(fresh._agent)())
        assert standby.begin_early(["--standbys", "0", *options, "train.py", "--checkpoint-dir=own"], {}) is None
        return fresh.with_hash_seed(variables)[fresh.HASH_SEED]

    first = seed("--checkpoint-dir", "runs/a")
    assert seed(f"--checkpoint_dir={os.getcwd()}/runs/a/") == first != seed("--checkpoint-dir", "runs/b")
    assert seed() != seed()
    assert seed("--checkpoint-dir=none") != seed("--checkpoint-dir=none")
    assert seed("--checkpoint-dir", "runs/a", PYTHONHASHSEED="7") == "7"


def test_a_stored_hash_seed_beats_that_of_the_path_and_of_an_early_fork_server(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fresh, "_agent", type(fresh._agent)())
    monkeypatch.setattr(standby.ForkServer, "start", lambda *_: None)
    fresh.choose_hash_seed("/runs/a")
    early = standby.ForkServer({})
    early.control.close()
    fresh.use_hash_seed(0)
    assert (fresh.hash_seed(), early.fits({}, ())) == (str(zlib.crc32(b"/runs/a")), True)
    fresh.use_hash_seed(7)
    assert (fresh.with_hash_seed({})[fresh.HASH_SEED], early.fits({}, ())) == ("7", False)


def test_the_users_thread_count_is_kept() -> None:
    assert early_environment(["--nproc-per-node", "4"], {"OMP_NUM_THREADS": "3"}) == {"OMP_NUM_THREADS": "3"}


@pytest.mark.parametrize(
    "argv", [["--help"], ["-h"], ["--standbys", "0", "x.py"], ["--standbys=0"], ["--preload=x"], ["--no-python", "x"]]
)
def test_no_early_fork_server_is_started_if_it_would_be_unused(argv: list[str]) -> None:
    assert early_environment(argv, {}) is None


def test_a_standby_that_closes_its_socket_after_the_assignment_counts_as_started(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Sending an empty remainder after the message would fail, and the standby would be killed as dead."""
    ours, theirs = socket.socketpair()
    assignment = Assignment({"RANK": "0"}, ["x.py"], False, str(tmp_path))
    send_fds = socket.send_fds

    def send_and_let_it_read(sock: socket.socket, buffers: list[bytes], descriptors: list[int]) -> int:
        sent = send_fds(sock, buffers, descriptors)
        data, received, _, _ = socket.recv_fds(theirs, 1 << 16, 2)
        assert Assignment.decode(data[HEADER.size :]) == assignment
        for descriptor in received:
            socket.close(descriptor)
        theirs.close()
        return sent

    monkeypatch.setattr(standby.socket, "send_fds", send_and_let_it_read)
    monkeypatch.setattr(standby, "kill_group", lambda pid: pytest.fail("killed"))
    handler = Standby(ours, 123456).become(0, assignment, stdout="", stderr="")
    assert handler is not None
    assert handler.proc.pid == 123456


# ---- all ranks of a start at once ------------------------------------------------------------------------------


class FakeForkServer(ForkServer):
    """A fake fork server. The test holds the other end of the socket, and nothing is forked."""

    def __init__(self) -> None:
        self.environment = standby.with_hash_seed({"A": "b"})
        self.preload = ()
        self.control, self.theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.theirs.settimeout(10.0)
        self.process: Any = SimpleNamespace(pid=0)
        self.asked: list[socket.socket] = []

    def fork(self) -> None:
        """Answer a request as a real fork server does, up to "ready"."""
        _, descriptors, _, _ = socket.recv_fds(self.theirs, 64, 1)
        child = socket.socket(fileno=descriptors[0])
        child.sendall(json.dumps({"ready": os.getpid()}).encode())
        self.asked.append(child)

    def close(self) -> None:
        self.control.close()


@pytest.fixture
def fork_server(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeForkServer]:
    monkeypatch.setattr(standby, "kill_group", lambda pid: None)
    made = FakeForkServer()
    yield made
    for one in (made.theirs, made.control, *made.asked):
        one.close()


@pytest.fixture
def pool(fork_server: FakeForkServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[StandbyPool]:
    def no_other(*arguments: Any) -> ForkServer:
        raise AssertionError("it fits")

    monkeypatch.setattr(standby, "ForkServer", no_other)
    loop = Loop(lambda error: None)
    environment = {"A": "b", "TORCHELASTIC_SIGNALS_TO_HANDLE": "SIGTERM"}
    told: list[int] = []
    made = StandbyPool(
        loop,
        target=1,
        preload=(),
        environment=environment,
        on_ready=told.append,
        on_change=lambda: None,
        early=fork_server,
    )
    made.start()
    loop.start()
    yield made
    loop.stop()
    made.close()


def test_a_claim_gets_the_requested_standbys_once_they_are_ready(
    pool: StandbyPool, fork_server: FakeForkServer
) -> None:
    forks = threading.Thread(target=lambda: [fork_server.fork() for _ in range(3)])
    forks.start()
    given = pool.claim(3, 10.0)
    forks.join()
    assert len(given) == 3
    assert all(one.pid == os.getpid() for one in given)
    for one in given:
        one.socket.close()


def test_a_claim_gets_none_when_the_fork_server_dies(pool: StandbyPool, fork_server: FakeForkServer) -> None:
    def fork_once_and_die() -> None:
        fork_server.fork()
        fork_server.theirs.close()

    dying = threading.Thread(target=fork_once_and_die)
    dying.start()
    assert pool.claim(3, 10.0) == []
    dying.join()


def test_a_claim_that_waits_too_long_gets_none_and_takes_none_later(
    pool: StandbyPool, fork_server: FakeForkServer
) -> None:
    assert pool.claim(2, 0.05) == []
    fork_server.fork()
    fork_server.fork()
    assert len(pool.claim(2, 10.0)) == 2, "they were ready for the next one"


@pytest.mark.parametrize("starts_over", [False, True])
def test_a_restart_waits_for_the_fork_server_while_its_imports_are_ahead(
    fork_server: FakeForkServer, starts_over: bool
) -> None:
    loop, spawner, changed = Loop(lambda error: None), Spawner(), threading.Semaphore(0)
    spawner.pool = StandbyPool(
        loop, target=1, preload=(), environment={"A": "b"}, on_ready=id, on_change=changed.release, early=fork_server
    )
    spawner.pool.on_start_over = spawner.stop_waiting
    spawner.programs[0] = Program(
        command=(), environment={}, stdout="", stderr="", error_file="", python=(("x",), False)
    )
    slot = Slot.vacant(0, 0, 0, 0)

    def in_loop(call: Callable[[], Any]) -> Any:
        result: Future[Any] = Future()
        loop.post(lambda: result.set_result(call()))
        return result.result(60.0)

    spawner.pool.start()
    spawner.on_hello()
    loop.start()
    try:
        fork_server.fork()
        assert changed.acquire(timeout=60.0)
        in_loop(lambda: spawner.learn(0, ["transformers"], {}, 1))
        assert in_loop(lambda: spawner.launch(slot)) is None, "the standby that is ready would import it all itself"
        request, (descriptor,), _, _ = socket.recv_fds(fork_server.theirs, 64, 1)
        assert (request, json.loads(os.pread(descriptor, 999, 0))[0]) == (standby.LEARN, ["transformers"])
        os.close(descriptor)
        if starts_over:
            fork_server.theirs.send(standby.STARTS_OVER)
        else:
            fork_server.fork()
        assert changed.acquire(timeout=60.0)
        assert in_loop(lambda: spawner.launch(slot)).source == "standby"
        assigned = [bool(one.recv(1)) for one in fork_server.asked]
        assert assigned == ([True] if starts_over else [False, True]), "the newest standby is used"
        assert spawner.pool.warm
    finally:
        loop.stop()
        spawner.close()
        slot.page.close()


@pytest.mark.parametrize(
    ("options", "cpus", "is_postponed"),
    [
        ("--snapshot-every auto --nproc_per_node=2", 2, True),
        ("--snapshot-every auto", 1, True),
        ("--snapshot-every auto --nproc-per-node 2", 3, False),
        ("--snapshot-every auto --nproc-per-node gpu", 2, False),
        ("--snapshot-every auto --nproc-per-node 2 --standbys 1", 2, False),
        ("--snapshot-every auto --warm-standbys --nproc-per-node 2", 2, False),
        ("--nproc-per-node 2", 2, False),
    ],
)
def test_the_fork_server_is_postponed_only_under_auto_without_a_spare_core(options, cpus, is_postponed) -> None:
    given, _ = standby.early_arguments([*options.split(), "train.py", "--standbys"])
    assert standby.is_postponed(given, cpus) == is_postponed


@pytest.mark.parametrize("fails_early", [False, True])
def test_a_postponed_fork_server_starts_once_with_the_ranks_modules(fork_server, monkeypatch, fails_early) -> None:
    started = []
    timers = []
    monkeypatch.setattr(standby, "ForkServer", lambda *given: started.append(given[3]) or fork_server)
    loop = SimpleNamespace(
        later=lambda delay_s, call: timers.append(call), watch=lambda *_: None, repeat=lambda *_: None
    )
    spawner = Spawner()
    spawner.pool = StandbyPool(loop, target=1, preload=(), environment={}, on_ready=id, on_change=tuple)
    spawner.programs[0] = Program(
        command=(), environment={}, stdout="", stderr="", error_file="", python=(("x",), False)
    )
    slot = Slot.vacant(0, 0, 0, 0)
    try:
        spawner.pool.postpone()
        spawner.on_hello()
        spawner.learn(0, ["transformers"], None, 1)
        spawner.refill()
        assert started == []
        if fails_early:
            assert spawner.launch(slot) is None, "it waits for the fork"
            assert len(started) == 1
        timers[0]()
        assert [recorded.modules for recorded in started] == [("transformers",)]
    finally:
        spawner.close()
        slot.page.close()


def test_a_fork_server_with_another_environment_is_not_used() -> None:
    fake = FakeForkServer()
    assert fake.fits({"A": "b"}, ())
    assert not fake.fits({"A": "b", "OMP_NUM_THREADS": "1"}, ())
    assert not fake.fits({"A": "b"}, ("numpy",))
    StandbyPool(
        Loop(print),
        target=1,
        preload=("numpy",),
        environment={"A": "b"},
        on_ready=print,
        on_change=lambda: None,
        early=fake,
    )
    assert fake.theirs.recv(1) == b"", "it is closed now, not at the end of the job"
    fake.theirs.close()


SLOW_TO_END = """
import os, socket, time
from holdfast.launcher.agent.forkserver import server as fork_server
from holdfast.launcher.processes import become_subreaper

become_subreaper()  # as the agent is
control, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
if os.fork() == 0:
    control.close()
    end = os._exit
    os._exit = lambda code: (time.sleep(0.5), end(code))  # the intermediate process, on a busy machine
    agent = fork_server.serve(theirs, os.close)
    agent.send(b"%d" % os.getpid())
    agent.recv(1)
    end(7)
theirs.close()
ours, standby = socket.socketpair()
socket.send_fds(control, [fork_server.FORK], [standby.fileno()])
standby.close()
pid = int(ours.recv(64))
ended, _ = os.waitpid(pid, os.WNOHANG)  # ChildProcessError if it is not our child yet
ours.send(b"x")
print(ended, os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
"""


def test_a_standby_is_ready_only_when_the_agent_can_wait_for_it() -> None:
    """Otherwise a rank counts as lost, with exit code 255, if the intermediate process is slow to exit."""
    command = [sys.executable, "-c", SLOW_TO_END]
    run = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert run.stdout == "0 7\n", run.stderr


WARM_UP = """
import os, torch
from holdfast.launcher.agent.forkserver import server as fork_server
before = torch.get_num_threads(), len(os.listdir("/proc/self/task"))
fork_server.warm_up()
print(before == (torch.get_num_threads(), len(os.listdir("/proc/self/task"))))
"""


def test_a_warm_standby_has_no_more_threads_than_a_fresh_process() -> None:
    """Otherwise, with several torch threads, every process that the script forks hangs in its first matmul."""
    environment = {**os.environ, "OMP_NUM_THREADS": "3"}
    command = [sys.executable, "-c", WARM_UP]
    run = subprocess.run(command, capture_output=True, text=True, timeout=120, env=environment)
    assert run.stdout == "True\n", run.stderr


# ---- what ranks have imported --------------------------------------------------------------------------------

MODULES = {
    "calm": "import os; MODE = os.environ.get('CALM_MODE')",
    "threaded": "import threading; threading.Thread(target=threading.Event().wait, daemon=True).start()",
    "by_way_of": "import asks",
    "asks": "import os; RANK = os.getenv('RANK')",
    "scratch": "import os; FOLDER = os.environ['SCRATCH']",
    "copies": "import os; ALL = os.environ.copy(), {**os.environ}, list(os.environ.items())",
    "broken": "raise RuntimeError('only in a rank')",
    "last": "import sys; sys.stderr.write('last\\n')",
}
LEARN = """
import json, os, sys
from holdfast.launcher.agent.forkserver import server as fork_server

os.environ["SCRATCH"] = "/of/the/fork_server"
recorded = fork_server.Imported(tuple(sys.argv[1].split(",")), {"CALM_MODE": "quiet"}, ("SCRATCH",))
wrong = fork_server.import_recorded(recorded, ())
print(json.dumps([sorted(wrong), [name for name in recorded.modules if name in sys.modules]]))
print(getattr(sys.modules.get("calm"), "MODE", None))
"""


def importing_from(folder: Path) -> dict[str, str]:
    """This process's environment, with `folder` added in front of PYTHONPATH."""
    paths = filter(None, (str(folder), os.environ.get("PYTHONPATH")))
    return {**os.environ, "PYTHONPATH": os.pathsep.join(paths)}


def learn(folder: Path, *names: str) -> tuple[list[str], list[str], subprocess.CompletedProcess[str]]:
    """Import these modules in a new process. Returns the packages that forks must not share, and the loaded modules."""
    for name, text in MODULES.items():
        (folder / f"{name}.py").write_text(text)
    environment = importing_from(folder) | {"HOLDFAST_LOG_LEVEL": "debug"}
    command = [sys.executable, "-c", LEARN, ",".join(names)]
    run = subprocess.run(command, capture_output=True, text=True, timeout=120, env=environment)
    assert run.returncode == 0, run.stderr
    wrong, there = json.loads(run.stdout.splitlines()[0])
    return wrong, there, run


def test_packages_that_start_threads_or_read_per_rank_variables_are_not_shared(tmp_path: Path) -> None:
    wrong, there, run = learn(tmp_path, *MODULES)
    assert wrong == ["asks", "by_way_of", "scratch", "threaded"], "and those that import them; all found at once"
    assert "last" in there
    assert run.stdout.splitlines()[1] == "quiet", "a library reads what the script had set when it imported it"
    assert run.stderr == "[holdfast] standbys cannot preload broken: only in a rank\nlast\n"


@pytest.mark.parametrize(
    ("visible", "code", "is_shared"),
    [
        ("0,1", "import torch; torch.cuda.is_available(), torch.cuda.device_count()", True),
        ("1", "import torch; torch.cuda.is_available()", False),
        ("0,1", "import os; GPUS = os.environ['CUDA_VISIBLE_DEVICES']", False),  # A spare GPU changes their order.
    ],
)
def test_a_package_may_count_the_gpus_that_all_ranks_see(visible, code, is_shared, tmp_path, monkeypatch) -> None:
    import torch

    monkeypatch.setattr(torch._C, "_cuda_getDeviceCount", lambda: 0, raising=False)  # as in a CUDA build
    monkeypatch.setattr(torch.cuda, "_raw_device_count_nvml", lambda: 2)
    monkeypatch.setenv("PYTORCH_NVML_BASED_CUDA_CHECK", "1")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1")
    (tmp_path / "counts.py").write_text(code)
    monkeypatch.syspath_prepend(tmp_path)
    rank = {"CUDA_VISIBLE_DEVICES": visible}
    wrong = import_recorded(Imported.of(["counts"], [(rank, rank)]), ())
    del sys.modules["counts"]
    assert ("counts" not in wrong) == is_shared


HARMLESS = {
    "pool": """
        import os, threading
        stop = threading.Event()
        (thread := threading.Thread(target=stop.wait, daemon=True)).start()
        os.register_at_fork(before=lambda: (stop.set(), thread.join()))
    """,
    "arrow": """
        import pathlib, threading
        (thread := threading.Thread(target=threading.Event().wait, daemon=True)).start()
        pathlib.Path(f"/proc/self/task/{thread.native_id}/comm").write_text("jemalloc_bg_thd")
    """,
    "sets": """
        import os
        os.environ["SET"] = "on import"
        os.environ.setdefault("ALREADY", "on import")
        os.environ.setdefault("MASTER_PORT", "1")
    """,
    "torchmetrics/utilities/prints": """
        import os, types
        rank_zero_only = types.SimpleNamespace(rank=int(os.environ.get("LOCAL_RANK", 0)))
    """,
}
BECOME = """
import os, sys
from holdfast.launcher.agent.forkserver import recorded_imports, run_script

recorded_imports.THREAD_END_S = 60.0  # on a busy machine a joined thread is slow to exit
of_ranks = {"ALREADY": "on import", "OF_THE_SCRIPT": "1"}
assert recorded_imports.import_recorded(recorded_imports.Imported(tuple(sys.argv[1:]), of_ranks, ()), ()) == {}
run_script.become(run_script.Assignment({"LOCAL_RANK": "3", "MASTER_PORT": "2"}, ["train.py"], False, os.getcwd()))
print(*map(os.environ.get, ("SET", "ALREADY", "MASTER_PORT", "OF_THE_SCRIPT")), sep=",")
print(sys.modules["torchmetrics.utilities.prints"].rank_zero_only.rank)
"""


def test_harmless_threads_and_reads_are_shared_and_a_fork_has_the_effects_of_the_imports(tmp_path: Path) -> None:
    (tmp_path / "torchmetrics" / "utilities").mkdir(parents=True)
    (tmp_path / "torchmetrics" / "__init__.py").touch()
    for name, text in HARMLESS.items():
        (tmp_path / f"{name}.py").write_text(textwrap.dedent(text))
    command = [sys.executable, "-c", BECOME, *(name.replace("/", ".") for name in HARMLESS)]
    run = subprocess.run(command, capture_output=True, text=True, timeout=120, env=importing_from(tmp_path))
    assert run.stdout == "on import,on import,2,None\n3\n", run.stderr


@pytest.mark.parametrize("rank_option", [[], ["--local_rank=0"]])
def test_a_preloaded_package_sees_the_arguments_unless_they_differ_between_ranks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rank_option: list[str]
) -> None:
    (tmp_path / "reads_arguments.py").write_text("import sys\nseen = sys.argv[1:]\n")
    (tmp_path / "reads_name.py").write_text("import sys\nseen = sys.argv[0]\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "argv", ["server.py"])
    readers: dict[str, str] = {}
    with script_arguments(["train.py", *rank_option, "--gain", "3"], readers):
        seen = [__import__(name).seen for name in ("reads_name", "reads_arguments")]
    del sys.modules["reads_name"], sys.modules["reads_arguments"]
    assert seen == ["train.py", [*rank_option, "--gain", "3"]]
    assert [name for name in readers if name.startswith("reads_")] == ["reads_arguments"] * len(rank_option)


def test_only_variables_that_all_ranks_set_alike_are_set_for_standbys() -> None:
    began = {"HOME": "/root", "PROXY": "x", "RANK": "0"}
    now = {"HOME": "/root", "HF_HOME": "/data", "RANK": "0"}
    other = {"HOME": "/root", "PROXY": "x", "RANK": "1"}
    ranks = [(began, {**now, "SCRATCH": "/0"}), (other, {**now, "RANK": "1", "SCRATCH": "/1", "ONLY": ""})]
    assert Imported.of(["a"], ranks) == Imported(("a",), {"HF_HOME": "/data", "PROXY": None}, ("ONLY", "SCRATCH"))


WITHOUT_TORCH = """
from holdfast.launcher.agent.forkserver import server as fork_server

fork_server.preload = lambda modules, argv: None
fork_server.main()
"""


@pytest.mark.parametrize("running", [False, True], ids=["at its start", "while it runs"])
def test_the_fork_server_restarts_once_without_the_packages_that_cannot_be_shared(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str], running: bool
) -> None:
    start = ForkServer.start

    def start_without_torch(command: list[str], *others: Any) -> subprocess.Popen[bytes]:
        return start([*command[:2], "-c", WITHOUT_TORCH, *command[4:]], *others)

    monkeypatch.setattr(ForkServer, "start", staticmethod(start_without_torch))
    for name, text in MODULES.items():
        (tmp_path / f"{name}.py").write_text(text)
    recorded = Imported(tuple(MODULES), {}, ("SCRATCH",))
    fork_server = ForkServer({**importing_from(tmp_path), "SCRATCH": "x"}, recorded=None if running else recorded)
    if running:
        fork_server.learn(recorded)
    ours, theirs = socket.socketpair()
    try:
        with theirs:
            socket.send_fds(fork_server.control, [standby.FORK], [theirs.fileno()])
        ours.settimeout(120.0)
        pid = json.loads(ours.recv(4096))["ready"]
        assert len(os.listdir(f"/proc/{pid}/task")) == 1
        assert fork_server.control.recv(64) == standby.STARTS_OVER
    finally:
        ours.close()
        fork_server.close()
    assert capfd.readouterr().err.count("last\n") == 2, "it is imported each time"


def test_the_logs_of_an_adopted_rank_get_their_folder(tmp_path: Path) -> None:
    with append_logs(str(tmp_path / "adopted-7/stdout.log"), ""):
        assert (tmp_path / "adopted-7/stdout.log").exists()
