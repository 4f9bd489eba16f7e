"""A script behaves the same in a fork of the fork server as in a fresh process. Each test runs both and compares."""

import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from holdfast.proto import env

from support.forked import Forks

pytestmark = pytest.mark.job


@pytest.fixture(scope="module")
def forks(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Forks]:
    folder = tmp_path_factory.mktemp("forks")
    with Forks(folder) as made:
        yield made


@pytest.fixture
def given(forks: Forks) -> Iterator[Path]:
    """The files in the folder in which the program starts."""
    folder = forks.folder / "given"
    folder.mkdir()
    yield folder
    for path in sorted(folder.rglob("*"), reverse=True):
        path.rmdir() if path.is_dir() else path.unlink()
    folder.rmdir()


TALKS = "class Talks:\n    def __del__(self, print=print): print('gone', self.name)\nit = Talks(); it.name = 'it'\n"

ENDS = {
    "a file that is never closed": "log = open('log.csv', 'w')\nfor i in range(5): log.write(f'{i}\\n')",
    "one that only a cycle holds": "class A: pass\na = A(); a.a = a; a.f = open('f', 'w'); a.f.write('x'); del a",
    "one that an exit handler writes to": "import atexit\nf = open('f', 'w')\natexit.register(f.write, 'late')",
    "one in a function's default": "def f(log=open('log', 'wb')): log.write(b'x')\nf()",
    "one that a signal's handler holds": (
        "import signal\nf = open('f', 'w'); f.write('x')\ndef g(*a): f.flush()\nsignal.signal(signal.SIGTERM, g)"
    ),
    "a compressed file": "import bz2\nf = bz2.BZ2File('f.bz2', 'wb'); f.write(b'x' * 1000)",
    "a zip archive": "import zipfile\nz = zipfile.ZipFile('a.zip', 'w'); z.writestr(zipfile.ZipInfo('a'), 'x')",
    "one in another module": "import other\nother.log.write('x')",
    "a temporary file": "import tempfile as t\nf = t.NamedTemporaryFile(dir='.')\nd = t.TemporaryDirectory(dir='.')",
    "objects with __del__": TALKS,
    "and in a cycle": TALKS + "it.me = it",
    "a finalizer": "import weakref\nclass A: pass\na = A(); weakref.finalize(a, print, 'finalized')",
    "handlers, in order": "import atexit\nfor i in range(3): atexit.register(print, i)\n" + TALKS,
    "a handler that fails": "import atexit\nprint('x')\natexit.register(print, 'still')\natexit.register(int, 'x')",
    "a thread": "import threading, time\nthreading.Thread(target=lambda: (time.sleep(0.1), print('done'))).start()",
    "a daemon thread": (
        "import threading, time\nf = open('f', 'w'); f.write('x')\n"
        "threading.Thread(target=time.sleep, args=(9,), daemon=True).start()"
    ),
    "a daemon thread that imports": (
        "import threading\ndef f():\n    while True: import other; other.log.name\n"
        "import other\nthreading.Thread(target=f, daemon=True).start()"
    ),
    "a pool": "from concurrent.futures import ThreadPoolExecutor as P\nP(2).submit(lambda: print('done'))",
    "child processes": (
        "import multiprocessing as m, time\ndef f(): time.sleep(0.1); print('child', flush=True)\n"
        "m.get_context('fork').Process(target=f).start()"
    ),
    "a daemonic child": (
        "import multiprocessing as m, time\n"
        "m.get_context('fork').Process(target=time.sleep, args=(9,), daemon=True).start()"
    ),
    "a spawned child": (
        "import multiprocessing as m\ndef f(): print('child', flush=True)\n"
        "if __name__ == '__main__': m.get_context('spawn').Process(target=f).start()"
    ),
    "what C prints": "import ctypes\nctypes.CDLL(None).printf(b'from C\\n')",
    "exit 3": "import sys; sys.exit(3)",
    "exit 256": "import sys; sys.exit(256)",
    "exit -1": "import sys; sys.exit(-1)",
    "exit True": "import sys; sys.exit(True)",
    "exit 2 ** 70": "import sys; sys.exit(2 ** 70)",
    "exit with words": "import sys; sys.exit('no such thing')",
    "exit with several": "import sys; sys.exit(('a', 1))",
    "exit that a handler asks for": "import atexit, sys\natexit.register(sys.exit, 4)",
    "os._exit": "import os; f = open('f', 'w'); f.write('x'); os._exit(5)",
    "an error": TALKS + "def f(): raise ValueError('x')\nf()",
    "an error with its cause": "try: 1 / 0\nexcept ZeroDivisionError as e: raise KeyError('x') from e",
    "a hook for errors": "import sys\nsys.excepthook = lambda *a: print('hook', a[0])\n1 / 0",
    "a hook that fails": "import sys\nsys.excepthook = lambda *a: 1 / 0\nint('x')",
    "an error that __del__ raises": "class A:\n    def __del__(self): 1 / 0\na = A()",
    "a syntax error": "x = (",
    "Ctrl-C": TALKS + "import os, signal, time\nos.kill(os.getpid(), signal.SIGINT); time.sleep(9)",
    "SIGTERM": "import os, signal, time\nos.kill(os.getpid(), signal.SIGTERM); time.sleep(9)",
    "abort": "import os; os.abort()",
    "stdout replaced by a tee": (
        "import sys\nclass Tee:\n  def write(self, text): sys.__stdout__.write(text)\n"
        "  def flush(self): sys.__stdout__.flush()\nsys.stdout = Tee(); print('x')"
    ),
    "stdout closed": "import sys\nprint('x'); sys.stdout.close()",
    "stdout that cannot be written": "import os, sys\nsys.stdout = open('/dev/full', 'w'); print('x')",
    "stderr gone": "import sys\nsys.stderr = None; 1 / 0",
}


@pytest.mark.parametrize("source", ENDS.values(), ids=ENDS.keys())
def test_a_program_ends_as_in_a_fresh_process(source: str, forks: Forks, given: Path) -> None:
    (given / "script.py").write_text(source)
    (given / "other.py").write_text("log = open('log', 'w')\nclass A: pass\nA.log = log")
    fresh, forked = forks.both("script.py")
    assert forked == fresh


BUSY_GLOO = """import faulthandler, queue, threading, time, torch, torch.distributed as dist
def train():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
    main, in_gloo = threading.get_ident(), queue.SimpleQueue()
    # The callback keeps a thread of gloo busy, and has no reference to this script's globals.
    busy = eval("lambda _: (put(ident() != main), ident() != main and sleep(1))",
                dict(put=in_gloo.put, ident=threading.get_ident, main=main, sleep=time.sleep))
    while True:
        dist.all_reduce(torch.ones(1), async_op=True).get_future().add_done_callback(busy)
        if in_gloo.get():
            break
    dist.destroy_process_group()
    faulthandler.dump_traceback_later(20, exit=True)
    return model
"""


@pytest.mark.parametrize("call", ["train()", "model = train()", "model = train(); model.cycle = [model]"])
def test_ddp_is_destroyed_while_a_thread_of_gloo_needs_the_gil(call: str, forks: Forks, given: Path) -> None:
    """A fresh process is no oracle here, because torch can deadlock in it."""
    (given / "script.py").write_text(BUSY_GLOO + call)
    left = forks.run("script.py", forked=True)
    assert left.code == 0, left.err


TELLS = """import sys, os, pickle
class Local: pass
here = sys.modules["__main__"]
print(sys.argv, sys.path[:2], __name__, __file__, __package__, here.__dict__ is globals(), sys.orig_argv)
print(getattr(here, "__spec__") and here.__spec__.name, type(pickle.loads(pickle.dumps(Local()))).__module__)
print(sys.modules["__mp_main__"] is here if "__mp_main__" in sys.modules else True, sorted(vars(here)))
def fails(): raise ValueError
fails()
"""


@pytest.mark.parametrize(
    "argv",
    [
        ["script.py", "-a", "--", "b c", ""],
        ["./pack/../script.py"],
        ["-m", "script", "-m", "x"],
        ["-m", "pack.train"],
        ["-m", "pack"],
        ["pack"],
        ["program.zip", "a"],
        ["-m", "broken"],
        ["latin.py"],
    ],
    ids=" ".join,
)
def test_a_program_begins_as_in_a_fresh_process(argv: list[str], forks: Forks, given: Path) -> None:
    (given / "pack").mkdir()
    for name in ("script.py", "pack/__main__.py", "pack/train.py"):
        (given / name).write_text(TELLS)
    (given / "broken.py").write_text("import nowhere")
    (given / "latin.py").write_bytes("# coding: latin-1\nprint(ascii('\xe9'))".encode("latin-1"))
    with zipfile.ZipFile(given / "program.zip", "w") as archive:
        archive.writestr("__main__.py", TELLS)
    fresh, forked = forks.both(*argv)
    assert forked == fresh


def test_an_unseeded_script_gets_random_numbers_that_depend_only_on_its_job_and_rank(
    forks: Forks, given: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (given / "draw.py").write_text("import random\nprint(random.random())")

    def drawn(job: str, rank: int, local_rank: int) -> str:
        for name, value in {env.JOB: "same name", env.SEED: job, "RANK": rank, "LOCAL_RANK": local_rank}.items():
            monkeypatch.setitem(forks.environment, name, str(value))
        return forks.both("draw.py")[1].out

    assert drawn("a", 2, 0) == drawn("a", 2, 1)
    assert len({drawn("a", 2, 0), drawn("a", 0, 0), drawn("b", 2, 0)}) == 3
