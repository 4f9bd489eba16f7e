"""Everyday setups leave the files that they leave if they run once."""

import contextlib
import ctypes
import errno
import json
import os
import shutil
import socket
import subprocess
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from holdfast.launcher.agent.forkserver.early_children import watch_children
from holdfast.proto import env
from holdfast.runtime.base.repeat import launch, setup
from holdfast.runtime.heuristics.trackers import frameworks
from holdfast.runtime.protect.frameworks.lightning import files as lightning_files

from support.repeated_files import Processes, tree

pytestmark = pytest.mark.job

ALONE = {env.SETUP_ALONE: "1"}


@pytest.fixture
def job(tmp_path):
    return Processes(tmp_path)


def rotate(move):
    for source, target in [("best.2", "best.3"), ("best.1", "best.2"), ("out/best", "best.1")]:
        if os.path.exists(source):
            move(source, target)


def convert(source, target):
    with open(target, "w") as file:
        json.dump(json.loads(Path(source).read_text()), file)


def move_folder(move, *, wipes=False):
    if wipes:
        shutil.rmtree("backup", ignore_errors=True)
    move("out", "backup")
    os.makedirs("out", exist_ok=True)


def archive():
    os.mkdir(folder := f"out/run_{len(list(Path('out').glob('run_*')))}")
    shutil.move("out/best", folder)


def count_runs():
    with open("out/count", "r+") as file:
        count = int(file.read())
        file.seek(0)
        file.write(str(count + 1))


def append_header():
    with open("out/log", "a") as file:
        file.write("header\n")


def in_shell(line):
    return lambda: os.system(line)


HABITS = {
    "shell: replace the backup folder": in_shell("rm -rf backup; if [ -d out ]; then mv out backup; fi; mkdir out"),
    "shell: move into a folder": in_shell("mkdir -p old && cd out && mv b* ../old/ 2>/dev/null"),
    "shell: copy to a backup": lambda: subprocess.run(["cp", "best", "../best.1"], cwd="out", check=True),
    "shell: copy if absent": lambda: (
        os.system("[ -f best.1 ] || cp out/best best.1") or int(Path("best.1").read_text())
    ),
    "shell: numbered backup": lambda: os.system(f"mv out/best best-{len(os.listdir())} 2>/dev/null"),
    "shell: wipe": lambda: subprocess.run(args=["sh", "-c", "rm -r out/*"], check=True),
    "rotate by renaming": lambda: rotate(os.replace),
    "rotate by copying": lambda: rotate(shutil.copy),
    "convert to a backup": lambda: convert("out/best", "best.1"),
    "rename the folder": lambda: move_folder(os.rename),
    "move the folder": lambda: move_folder(shutil.move),
    "replace the backup folder": lambda: move_folder(os.rename, wipes=True),
    "move into a numbered folder": archive,
    "dated backup": lambda: shutil.copy("out/best", f"best-{len(os.listdir())}"),
    "count in place": count_runs,
    "count": lambda: Path("out/count").write_text(str(int(Path("out/count").read_text()) + 1)),
    "append": append_header,
    "link": lambda: os.symlink("out", "latest"),
    "hard link": lambda: os.link("best.1", "pinned"),
    "wipe if trained": lambda: os.path.exists("out/log") and shutil.rmtree("out"),
}


def train(_=None):
    with open("out/log", "a") as file:
        file.write("row\n")
    Path("out/best").write_text(str(os.path.getsize("out/log")))


@pytest.mark.parametrize("habit", HABITS)
def test_a_habit_has_its_effect_once(job, tmp_path, habit):
    (job.work / "out/empty").mkdir(parents=True)
    (job.work / "out/link").symlink_to("empty")
    for name, text in {"out/best": "100", "best.1": "101", "out/count": "7", "out/uv.lock": "pin\n" * 99}.items():
        (job.work / name).write_text(text)
    plain = shutil.copytree(job.work, tmp_path / "plain", symlinks=True)
    with contextlib.chdir(plain):
        HABITS[habit]()
        for _ in range(3):
            train()
            job.run(lambda: watch_children() or HABITS[habit](), train)
            assert tree(job.work) == tree(plain)


@pytest.mark.parametrize("variables", [{}, ALONE], ids=["restart", "standby"])
def test_files_that_describe_the_process_follow_it(job, variables):
    def set_up():
        os.makedirs("out", exist_ok=True)
        with contextlib.suppress(FileNotFoundError):
            Path("out/best").read_text()
        Path("pid").write_text(f"{os.getpid()}\n")
        server = socket.create_server(("127.0.0.1", 0))
        Path("partial").write_text(json.dumps({"port": server.getsockname()[1]}))
        os.replace("partial", "port")
        folder = tempfile.mkdtemp(dir=".")
        Path("latest").unlink(missing_ok=True)
        os.symlink(folder, "latest")
        Path("latest/config").write_text("config")
        return server, folder

    def check(made):
        server, folder = made
        assert int(Path("pid").read_text()) == os.getpid()
        assert json.loads(Path("port").read_text()) == {"port": server.getsockname()[1]}
        assert (os.readlink("latest"), os.listdir(folder)) == (folder, ["config"])
        train()

    pids = [job.run(set_up, check, **each) for each in ({}, variables, variables)]
    assert {int(path.read_text()) for path in job.private.glob("replaced/**/pid.*")} == set(pids[:-1])


def test_other_ranks_see_a_setups_file_on_a_file_system_without_hard_links(job, monkeypatch):
    def link(*_, **__):
        raise OSError(errno.EPERM, "no hard links")

    def set_up():
        Path("pid").write_text(str(os.getpid()))
        assert int(subprocess.check_output(["cat", "pid"])) == os.getpid()

    monkeypatch.setattr(os, "link", link)
    for _ in range(2):
        assert job.run(set_up) == int((job.work / "pid").read_text())


def test_an_append_stays_if_another_program_has_appended_after_it(job):
    def set_up():
        append_header()
        subprocess.run("echo other >> out/log", shell=True, check=True)

    (job.work / "out").mkdir()
    for _ in range(2):
        job.run(set_up)
    assert (job.work / "out/log").read_text() == "header\nother\n" * 2


def test_a_header_that_is_still_buffered_when_training_resumes_is_undone(job):
    def set_up():
        log = open("log", "a")  # noqa: SIM115
        log.write("header\n")
        return log

    for _ in range(2):
        job.run(set_up, lambda log: print("row", file=log, flush=True))
    assert (job.work / "log").read_text() == "header\nrow\nrow\n"


def test_wiped_checkpoints_return_with_their_times(job):
    def save(_):
        for step in (5, 10):
            os.makedirs(f"out/step-{step}")
            Path(f"out/step-{step}/weights").touch()
            os.utime(f"out/step-{step}", (step, step))

    for then in (save, lambda _: None):
        job.run(lambda: shutil.rmtree("out", ignore_errors=True), then)
    assert [os.path.getmtime(job.work / f"out/step-{step}") for step in (5, 10)] == [5, 10]


def test_a_counter_of_runs_names_the_folder_that_is_in_use(job):
    def set_up():
        number = int(Path("count").read_text()) + 1
        Path("count").write_text(str(number))
        os.makedirs(f"runs/run{number:02}", exist_ok=True)

    (job.work / "count").write_text("6")
    for expected in ("7", "8", "9"):
        job.run(set_up)
        assert (job.work / "count").read_text() == expected


def test_a_standby_warns_of_a_command_that_destroys_the_jobs_files(job, capfd):
    for variables in ({}, ALONE):
        job.run(lambda: watch_children() or os.system("rm -f log"), lambda _: Path("log").touch(), **variables)
    assert capfd.readouterr().err.count("a command of the repeated setup may destroy") == 1


def test_a_staged_copy_of_an_input_stays(job):
    (job.work / "data").write_text("data")
    for _ in range(2):
        job.run(lambda: shutil.copy("data", f"data-{os.getpid()}"), os.remove)


def test_what_a_child_has_moved_to_a_wiped_path_is_not_overwritten(job):
    def set_up():
        shutil.rmtree("backup", ignore_errors=True)
        subprocess.run("mv out backup; mkdir out", shell=True, check=True)

    (job.work / "out").mkdir()
    (job.work / "out/best").write_text("previous")
    job.run(set_up, lambda _: Path("out/best").write_text("trained"))
    job.run(set_up)
    assert {"previous", "trained"} <= set(tree(job.work).values())


@pytest.mark.parametrize(("switch", "kept"), [("on", ["best"]), ("off", [])])
def test_without_the_heuristics_a_repeated_setup_acts_as_written_and_still_recalls(job, switch, kept):
    def set_up():
        shutil.rmtree("out", ignore_errors=True)
        os.mkdir("out")
        setup.remember("runs", (setup.recalled("runs") or 0) + 1)

    job.run(set_up, lambda _: Path("out/best").write_text("trained"), **{env.HEURISTICS: switch})
    job.run(set_up, lambda _: Path("runs").write_text(str(setup.recalled("runs"))), **{env.HEURISTICS: switch})
    assert os.listdir(job.work / "out") == kept
    assert (job.work / "runs").read_text() == "2"


def name_folder(name=""):
    folder = Path("runs", name or str(time.time_ns()))
    folder.mkdir(parents=True, exist_ok=True)
    setup._current.hooks[-1]._outputs.named("output", folder)
    return folder


@pytest.mark.parametrize("how", ["restart", "standby", "without an atomic exchange"])
def test_a_dated_folder_is_real_and_has_all_outputs(job, monkeypatch, how):
    def set_up():
        os.chdir(folder := name_folder().absolute())
        Path("pid").write_text(str(os.getpid()))
        Path("config").write_text("config")
        log = open("log", "w")  # noqa: SIM115
        log.write("header\n")
        return folder, log

    def write_row(made):
        folder, log = made
        assert Path.cwd() == folder
        with log:
            log.write("row\n")

    if how == "without an atomic exchange":
        library = ctypes.CDLL(None)
        library.renameat2 = None
        monkeypatch.setattr(ctypes, "CDLL", lambda _: library)
    for restart in range(4):
        pid = job.run(set_up, write_row, **ALONE if restart and how == "standby" else {})
    *earlier, last = sorted(job.work.glob("runs/*"))
    assert tree(last) == {"pid": str(pid), "config": "config", "log": "header\n" + "row\n" * 4}
    assert [os.readlink(path) for path in earlier] == [last.name] * 3


def test_rank_zero_has_the_real_folder_if_ranks_disagree_on_its_name(job):
    for rank, name in ["0a", "1a", "1b", "1c", "0d", "1e"]:
        job.run(lambda name=name: name_folder(name), RANK=rank)
        real = "a" if name < "d" else "d"
        assert {path.resolve().name for path in job.work.glob("runs/*")} == {real}


def test_lightning_replaces_the_checkpoint_of_a_lost_step_also_if_the_setup_clears_its_folder(job, monkeypatch):
    monkeypatch.setattr(lightning_files, "repeats_script", lambda: True)
    callback = SimpleNamespace(dirpath="saved", file_exists=lambda path, _: os.path.exists(path))

    def save(_):
        os.mkdir("saved")
        Path("saved/kept").touch()
        Path("saved/lost").touch()

    def clear_and_restore():
        shutil.rmtree("saved")
        files = lightning_files.CheckpointFiles(callback, contextlib.ExitStack(), lists=True)
        files.load_state_dict({"folder": "saved", "saved": '[4, "saved/kept"]', "files": '["saved/kept"]'})

    def save_again(_):
        assert [callback.file_exists(f"saved/{name}", None) for name in ("kept", "lost")] == [True, False]

    job.run(lambda: None, save)
    job.run(clear_and_restore, save_again)


def continuing(monkeypatch, runs):
    """Make this process the first of a launch that continues one with these runs."""
    monkeypatch.setattr(launch, "_process", type(launch._process)())
    monkeypatch.setattr(launch, "_ancestor", lambda: launch.LaunchRecord(runs=runs))


@pytest.mark.parametrize(
    ("folder", "is_named", "is_replaced"),
    [
        ("version_3/saved", "", True),
        ("version_3/saved", "1", False),
        ("version_30/saved", "", False),
        ("all", "", False),
    ],
)
def test_a_new_launch_replaces_lightnings_checkpoint_of_a_lost_step_only_in_its_own_folder(
    tmp_path, monkeypatch, folder, is_named, is_replaced
):
    logger = type("Logger", (), {"_get_next_version": lambda _: 3, "_root_dir": str(tmp_path), "name": ""})
    continuing(monkeypatch, {})
    hooks = frameworks.hooks(lambda _, choose: choose(), repeats=False)
    hooks["lightning.fabric.loggers.csv_logs"](SimpleNamespace(CSVLogger=logger))
    logger()._get_next_version()
    continuing(monkeypatch, launch._process.runs)
    monkeypatch.setenv(env.RESUME_NAMED, is_named)
    (saved := tmp_path / folder).mkdir(parents=True)
    (saved / "lost").touch()
    callback = SimpleNamespace(dirpath=str(saved), file_exists=lambda path, _: os.path.exists(path))
    files = lightning_files.CheckpointFiles(callback, contextlib.ExitStack(), lists=True)
    files.load_state_dict({"folder": str(saved), "saved": '[4, ""]', "files": "[]"})
    assert callback.file_exists(str(saved / "lost"), None) != is_replaced


@pytest.mark.parametrize(("is_named", "is_replaced"), [("", True), ("1", False)])
def test_a_stop_during_repeated_steps_passes_lightnings_lost_checkpoints_to_the_next_launch(
    tmp_path, monkeypatch, is_named, is_replaced
):
    def restored(state):
        callback = SimpleNamespace(dirpath=str(tmp_path), file_exists=lambda path, _: os.path.exists(path))
        files = lightning_files.CheckpointFiles(callback, contextlib.ExitStack(), lists=True)
        files.load_state_dict(state)
        return callback, files

    (tmp_path / "lost").touch()
    monkeypatch.setattr(lightning_files, "repeats_script", lambda: True)
    _, recovered = restored({"folder": str(tmp_path), "saved": '[0, ""]', "files": "[]"})
    at_the_stop = recovered.state_dict()

    (tmp_path / "foreign").touch()
    monkeypatch.setattr(lightning_files, "repeats_script", lambda: False)
    monkeypatch.setenv(env.RESUME_NAMED, is_named)
    callback, _ = restored(at_the_stop)
    assert callback.file_exists(str(tmp_path / "lost"), None) != is_replaced
    assert callback.file_exists(str(tmp_path / "foreign"), None)


def test_the_question_for_a_lost_checkpoint_keeps_its_extension(tmp_path, monkeypatch):
    asked = []
    (tmp_path / "loss=2.5.ckpt").touch()
    monkeypatch.setattr(lightning_files, "repeats_script", lambda: True)
    callback = SimpleNamespace(dirpath=str(tmp_path), file_exists=lambda path, _: asked.append(Path(path)))
    files = lightning_files.CheckpointFiles(callback, contextlib.ExitStack(), lists=True)
    files.load_state_dict({"folder": str(tmp_path), "saved": '[0, ""]', "files": "[]"})
    callback.file_exists(str(tmp_path / "loss=2.5.ckpt"), None)
    assert [(path.suffix, path.exists()) for path in asked] == [(".ckpt", False)]


@pytest.mark.parametrize(("kept", "expected"), [({"a": 2.0}, "inf"), ({}, "2.0")])
def test_a_checkpoints_threshold_is_restored_unless_its_callback_has_dropped_a_file(kept, expected):
    callback = SimpleNamespace(best_k_models=kept, kth_value=2.0, file_exists=None)
    files = lightning_files.CheckpointFiles(callback, contextlib.ExitStack(), lists=True)
    files.keep_threshold({"best_k_models": {"a": 2.0}, "kth_value": float("inf")})
    assert str(callback.kth_value) == expected


def test_a_new_launch_continues_the_numbered_folder_of_ms_swift(monkeypatch):
    def launched(runs, number):
        continuing(monkeypatch, runs)
        module = SimpleNamespace(add_version_to_work_dir=lambda folder: f"{folder}/v{number}")
        frameworks.hooks(lambda _, choose: choose(), repeats=False)["swift.utils.utils"](module)
        return module.add_version_to_work_dir("out")

    assert launched({}, 0) == launched(launch._process.runs, 1) == "out/v0"
    assert launched({}, 2) == "out/v2"


def test_a_subclass_of_lightnings_checkpoint_callback_keeps_its_own_arguments():
    callback = SimpleNamespace(file_exists=lambda filepath, trainer, sharded=True: (filepath, trainer, sharded))
    lightning_files.CheckpointFiles(callback, contextlib.ExitStack(), lists=True)
    assert callback.file_exists(filepath="last", trainer=None, sharded=False) == ("last", None, False)
