"""A repeated setup leaves the job's files alone, and an interrupted torch.save() leaves no partial file."""

import contextlib
import importlib
import math
import os
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from datetime import datetime
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest
import torch

from holdfast.proto import env
from holdfast.runtime.base.repeat import file_times as times
from holdfast.runtime.base.repeat import patches
from holdfast.runtime.base.repeat.choices import Choices
from holdfast.runtime.base.repeat.setup import describe
from holdfast.runtime.heuristics.file_guard import ownership, repeats
from holdfast.runtime.heuristics.file_guard.atomic_save import atomic, remove_torn
from holdfast.runtime.heuristics.file_guard.guard import FileGuard, FolderRecorder
from holdfast.runtime.heuristics.file_guard.journal import SetupJournal
from holdfast.runtime.heuristics.file_guard.ownership import Repetition
from holdfast.runtime.heuristics.file_guard.set_aside import SetAside
from holdfast.runtime.heuristics.trackers import frameworks
from holdfast.runtime.heuristics.trackers.output_folders import OutputFolders

LOG = Path("out/log")


@pytest.fixture(autouse=True)
def _job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("private").mkdir()
    journal = SetupJournal(Path("private/journal"), repeats=False)
    with contextlib.closing(FolderRecorder(journal)):
        os.makedirs("out/empty")
    journal.save()
    LOG.write_text("step 1\n")


@contextlib.contextmanager
def running_setup(since: float = 0.0, *, alone: bool = False, run_dir: str = "") -> Iterator[None]:
    journal = SetupJournal(Path("private/journal"), repeats=True, alone=alone)
    repetition = Repetition(training_since=since, began=time.time(), alone=alone)
    time.sleep(0.02)  # File times lag by up to one tick of the kernel.
    aside = SetAside({env.SETUP_RECORDS: "private", env.RUN_DIR: run_dir})
    with contextlib.closing(FileGuard(journal, aside, "private", repetition)):
        yield
    journal.finish()


def contents() -> dict[str, Any]:
    return {name: Path("out", name).is_dir() or Path("out", name).read_text() for name in os.listdir("out")}


def seen_by_child() -> dict[str, str]:
    read = subprocess.run(["cat", LOG], capture_output=True, text=True, check=False)
    return {} if read.returncode else {"log": read.stdout}


def replace_with_new() -> None:
    with tempfile.NamedTemporaryFile(dir="out", delete=False) as file:
        os.replace(file.name, LOG)


DESTRUCTIONS: dict[str, Callable[[], Any]] = {
    "remove": lambda: os.remove(LOG),
    "unlink": LOG.unlink,
    "rmtree": lambda: (shutil.rmtree("out"), os.makedirs("out/empty")),
    "write": lambda: LOG.write_text("header\n"),
    "descriptor": lambda: os.close(os.open(LOG, os.O_WRONLY | os.O_TRUNC)),
    "remove and create": lambda: (os.remove(LOG), LOG.open("x").close()),
    "truncate": lambda: os.truncate(LOG, 0),
    "rotate": lambda: os.rename(LOG, "out/log.1"),
    "move the folder": lambda: (shutil.move("out", "old"), os.makedirs("out/empty")),
    "copy": lambda: shutil.copy(__file__, LOG),
    "replace": replace_with_new,
}


@pytest.mark.parametrize("remove", [lambda path: os.remove(path), Path.unlink, lambda path: shutil.rmtree(path)])
def test_only_the_scripts_own_code_may_remove_again_what_is_gone(remove: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    with contextlib.closing(repeats.allow_repeats(None)):
        remove(Path("out/gone"))
        with pytest.raises(NotADirectoryError):
            remove(LOG / "below")
        shutil.rmtree("out")
        assert not Path("out").exists()
        monkeypatch.setattr(repeats, "is_own", lambda module: False)
        with pytest.raises(FileNotFoundError):
            remove(Path("out/gone"))


def test_a_script_that_handles_a_missing_file_gets_the_error() -> None:
    def has_removed(path: Path) -> bool:
        try:
            path.unlink()
        except FileNotFoundError:
            return False
        return True

    with contextlib.closing(repeats.allow_repeats(None)):
        assert [has_removed(LOG), has_removed(LOG)] == [True, False]


def test_a_repeated_step_may_create_only_a_folder_of_this_training_again() -> None:
    with contextlib.closing(repeats.allow_repeats(time.time() - 7200)):
        os.makedirs("out")
    with contextlib.closing(repeats.allow_repeats(time.time() + 7200)), pytest.raises(FileExistsError):
        os.makedirs("out")
    assert LOG.exists()


@pytest.mark.parametrize("alone", [False, True])
@pytest.mark.parametrize("how", DESTRUCTIONS)
def test_an_operation_has_its_usual_effect_until_training_resumes(
    how: str, alone: bool, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOLDFAST_LOG_LEVEL", "debug")
    functions = (os.remove, open, os.mkdir)
    shutil.copytree("out", "unguarded/out")
    with contextlib.chdir("unguarded"):
        DESTRUCTIONS[how]()
        expected = contents(), {"log": "step 1\n"} if alone else seen_by_child()
    with running_setup(alone=alone):
        DESTRUCTIONS[how]()
        assert (contents(), seen_by_child()) == expected
    assert not [*Path().rglob(".holdfast*"), *Path().glob("old")]
    assert LOG.read_text() == "step 1\n"
    assert sorted(os.listdir("out")) == ["empty", "log"]
    assert "which the repeated setup would have destroyed" in capsys.readouterr().err
    assert (os.remove, open, os.mkdir) == functions


def test_files_return_after_several_ranks_were_killed_in_their_setup() -> None:
    ranks = []
    for _ in range(4):
        if not (pid := os.fork()):
            with running_setup():
                try:
                    LOG.write_text("header\n")
                    Path(f"out/cache-{os.getpid()}").write_text("partial")
                finally:
                    os._exit(0)
        ranks.append(pid)
    caches = [Path(f"out/cache-{os.waitpid(pid, 0)[0]}") for pid in ranks]
    assert LOG.read_text() == "header\n"
    with running_setup():
        for path in (LOG, *caches):
            path.write_text("complete")
    assert [path.read_text() for path in (LOG, *caches)] == ["step 1\n", *["complete"] * 4]


def test_a_setup_may_remove_the_folder_in_which_files_are_set_aside() -> None:
    with running_setup(run_dir="out/empty"):
        LOG.unlink()
        shutil.rmtree("out")
        assert not os.path.exists("out")
    assert contents() == {"empty": True, "log": "step 1\n"}


def test_a_file_is_set_aside_on_its_own_file_system() -> None:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        (path := Path(folder, "log")).write_text("step 1")
        with running_setup():
            shutil.rmtree(folder)
            subprocess.run(["test", "!", "-e", folder], check=True)
        assert path.read_text() == "step 1"
    assert not list(Path("private").glob(".holdfast*"))


def test_files_of_children_and_c_libraries_are_left_alone() -> None:
    with running_setup():
        subprocess.run(["touch", "out/port"], check=True)
        os.remove("out/port")
        LOG.unlink()
        database = sqlite3.connect(LOG)
        database.execute("create table losses (loss)")
    with contextlib.closing(database):
        database.execute("create table norms (norm)")
    assert [path.read_text() for path in Path("out").glob("log.before-*")] == ["step 1\n"]
    assert not os.path.exists("out/port")


@pytest.mark.parametrize("alone", [False, True])
def test_a_log_that_stays_open_continues_without_its_second_header(alone: bool) -> None:
    with running_setup(alone=alone):
        log = LOG.open("w")
        log.write("header\n")
    with log:
        log.write("step 2\n")
    assert LOG.read_text() == "step 1\nstep 2\n"


def test_a_restart_may_rewrite_what_only_setups_have_written_but_a_standby_may_not() -> None:
    port = Path("out/port")
    port.write_text("1")
    for since, alone, value, expected in [(math.inf, False, "2", "2"), (0, False, "3", "3"), (0, True, "4", "3")]:
        with running_setup(since, alone=alone):
            port.write_text(value)
        assert port.read_text() == expected


def test_a_setup_may_append_to_any_file_and_rename_a_new_one() -> None:
    with running_setup(alone=True):
        for path in (LOG, Path("out/download.part")):
            with path.open("a") as file:
                file.write("more\n")
        os.rename("out/download.part", "out/download")
    assert (LOG.read_text(), Path("out/download").read_text()) == ("step 1\nmore\n", "more\n")


def test_a_standby_may_remove_its_own_files() -> None:
    with running_setup(alone=True), tempfile.TemporaryDirectory(dir="out") as folder:
        Path(folder, "part").write_text("x")
        subprocess.run(["touch", f"{folder}/port"], check=True)
    assert sorted(os.listdir("out")) == ["empty", "log"]


def test_only_a_folder_of_the_first_setup_can_be_created_again() -> None:
    Path("of another job").mkdir()
    with running_setup():
        Path("out").mkdir()
        with pytest.raises(FileExistsError):
            Path("of another job").mkdir()


def test_a_repeated_setup_makes_the_choices_of_the_first_also_on_another_host() -> None:
    first = Choices({env.SETUP_RECORDS: "private", env.RUN_DIR: "out"})
    assert [first.first_value("version", lambda n=n: n) for n in (4, 5)] == [4, 5]
    first.save()
    again = Choices({env.SETUP_RECORDS: "elsewhere", env.RUN_DIR: "out", env.TRAINING_SINCE: "0"})
    assert [again.first_value("version", lambda: 6) for _ in range(3)] == [4, 5, 6]


def test_a_new_output_folder_joins_the_first_unless_it_belongs_to_a_step(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(env.SETUP_RECORDS, "private")
    OutputFolders(choices := Choices(os.environ), on_merge=lambda *_: None).named("output", "out")
    choices.save()
    monkeypatch.setenv(env.TRAINING_SINCE, "0")
    folders = OutputFolders(choices := Choices(os.environ), on_merge=lambda *_: None)
    os.makedirs("later/samples")
    Path("later/log").write_text("header")
    choices.in_loop = True
    assert folders.named("output", "step-7") is None
    choices.in_loop = False
    assert folders.named("output", "later") == os.path.abspath("out")
    folders.resumed()
    Path("later/final").touch()
    assert contents() == {"empty": True, "samples": True, "log": "step 1\n", "log.later": "header", "final": ""}
    assert (os.readlink("out"), os.path.islink("later")) == ("later", False)


def test_a_repeated_setup_sees_the_time_after_which_hydra_has_named_its_folder() -> None:
    first: dict[str, Any] = {}
    times = []
    for is_repeated in (False, True):
        hydra: Any = ModuleType("hydra.core.utils")
        hydra.datetime = datetime
        frameworks.hooks(lambda key, choose: first.setdefault(key, choose()), repeats=is_repeated)[hydra.__name__](
            hydra
        )
        times.append(hydra.datetime.now())
        while datetime.now() == times[0]:
            pass
    assert times[0] == times[1] < datetime.now()


@pytest.mark.slow("imports Lightning")
def test_a_repeated_lightning_cli_keeps_its_first_config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from lightning.pytorch import cli

    class Parser:
        def save(self, config: str, path: str, **_: Any) -> None:
            Path(path).write_text(config)

    strategy = SimpleNamespace(broadcast=lambda value: value)
    trainer: Any = SimpleNamespace(log_dir=str(tmp_path), is_global_zero=True, strategy=strategy)

    def set_up(config: Any) -> None:
        cli.SaveConfigCallback(Parser(), config).setup(trainer, None, "fit")

    set_up("first")
    with pytest.raises(RuntimeError, match="NOT exist"):
        set_up("second")
    monkeypatch.setattr(cli.SaveConfigCallback, "setup", cli.SaveConfigCallback.setup)
    frameworks.hooks(lambda key, choose: choose(), repeats=True)[cli.__name__](cli)
    set_up("second")
    assert (tmp_path / "config.yaml").read_text() == "first"


def test_a_hook_for_a_module_that_is_being_imported_waits_for_its_end(monkeypatch: pytest.MonkeyPatch) -> None:
    hook = "after_import({__name__: lambda module: module.calls.append(len(module.calls))})\n"
    Path("halfway.py").write_text(
        f"from holdfast.runtime.base.compat.import_hooks import after_import\n{hook * 2}calls = []"
    )
    monkeypatch.syspath_prepend(os.getcwd())
    assert importlib.import_module("halfway").calls == [0, 1]


def test_a_failure_is_located_in_the_users_code() -> None:
    with pytest.raises(FileExistsError) as caught:
        Path("out").mkdir()
    assert describe(caught.value).startswith(f"FileExistsError at test_repeat.py:{caught.tb.tb_lineno}: ")


class Interrupts:
    """Copies the working directory in the middle of a save, as a kill would leave it."""

    def __reduce__(self) -> tuple[Any, ...]:
        remove_torn(Path("private"))  # Another process must leave a save alone while it runs.
        shutil.copytree("private", "markers")
        self.left = {path: path.read_bytes() for path in Path("out").rglob("*") if path.is_file()}
        return set, ()


def test_a_save_replaces_the_file_only_when_it_is_complete_and_has_the_usual_bytes() -> None:
    save, interrupts = atomic(torch.save, Path("private")), Interrupts()
    torch.save({}, "last.pt")
    save({}, "out/last.pt")
    assert Path("out/last.pt").read_bytes() == Path("last.pt").read_bytes()
    save(interrupts, "out/last.pt")
    assert interrupts.left[Path("out/last.pt")] == Path("last.pt").read_bytes()
    assert torch.load("out/last.pt", weights_only=False) == set()
    assert sorted(os.listdir("out")) == ["empty", "last.pt", "log"]


def test_an_open_file_is_removed_only_if_its_save_was_interrupted() -> None:
    with open("out/last.pt", "wb") as file:
        atomic(torch.save, Path("private"))(Interrupts(), file)
    remove_torn(Path("private"))
    assert Path("out/last.pt").exists()
    remove_torn(Path("markers"))
    assert not Path("out/last.pt").exists()


def test_a_search_in_advance_hides_no_name_of_a_replaced_function(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(patches, "_unrelated", set())
    early, script, late = (ModuleType(name) for name in ("early", "__main__", "late"))
    vars(early)["unlink"] = os.unlink
    for module in (early, script):
        monkeypatch.setitem(sys.modules, module.__name__, module)
    patches.search_in_advance()
    assert "json" in patches._unrelated
    monkeypatch.setitem(sys.modules, "late", late)
    vars(script)["unlink"] = vars(late)["unlink"] = original = os.unlink
    before = dict(vars(os))
    with running_setup(alone=True):
        LOG.unlink()
        assert original is not os.unlink is early.unlink is script.unlink is late.unlink
        replaced = {name for name, function in before.items() if vars(os)[name] is not function}
        assert replaced | {"save", "serialize_file", "connect", "copyfile", "interleave_datasets"} == patches.NAMES


def test_a_folder_of_a_disk_image_has_no_birth_time(monkeypatch):
    """Otherwise /tmp would count as created by training as soon as it gets a new entry."""
    zero = SimpleNamespace(size=times._STATX.size, unpack=lambda raw: (times._STATX_BTIME, 0, 0))
    monkeypatch.setattr(times, "_STATX", zero)
    assert times.birth_time(".") is None


@pytest.mark.parametrize("lead_s", [30, -30])
def test_a_files_owner_does_not_depend_on_its_servers_clock(monkeypatch, lead_s):
    times._lead_s.cache_clear()
    monkeypatch.setattr(times, "_probe", times._probe.__wrapped__)
    monkeypatch.setattr(times.posix, "fstat", lambda _: SimpleNamespace(st_mtime=time.time() + lead_s))
    monkeypatch.setattr(ownership, "birth_time", lambda _: None)
    repetition = Repetition(training_since=1.0, began=time.time())
    written = [SimpleNamespace(st_mtime=repetition.began + lead_s + after_s) for after_s in (-10, 10)]
    assert [repetition.owner(str(LOG), status).name for status in written] == ["EARLIER", "SETUP"]


@pytest.mark.parametrize(("stamp", "lead_s"), [(10.5, 0), (10.0, 0), (40.5, 30), (8.5, -2)])
def test_a_clock_is_corrected_only_if_a_new_file_shows_that_it_differs(stamp, lead_s):
    assert times.lead_from(stamp, 10.25, 10.75) == lead_s
