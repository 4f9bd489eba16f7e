"""A generated folder, setup and training leave the files of plain Python, however often the setup is repeated."""

import contextlib
import functools
import os
import random
import shutil
from pathlib import Path
from typing import Any

import pytest

from holdfast.proto import env
from holdfast.runtime.base.repeat import patches

from support.repeated_files import Processes, tree
from support.variants import sample_size

FOLDERS = ("out", "backup", "out/inner")
FILES = ("a", "b", "c", *(f"{folder}/{name}" for folder in FOLDERS for name in "ab"))
ON_FILES = ("write", "write", "append", "edit", "copy", "rename", "link", "symlink", "remove")
ON_FOLDERS = ("mkdir", "wipe", "move")
Operation = tuple[str, str, str, str]


def generate(rng: random.Random, count: int) -> list[Operation]:
    operations = []
    for kind in rng.choices(ON_FILES + ON_FOLDERS, k=count):
        source, target = rng.sample(FILES if kind in ON_FILES else FOLDERS, 2)
        operations.append((kind, source, target, "".join(rng.choices("uvwxyz", k=rng.randint(3, 8))) + "\n"))
    return operations


def apply(kind: str, source: str, target: str, text: str) -> None:
    if kind in ("write", "append", "edit"):
        with open(target, {"write": "w", "append": "a", "edit": "r+"}[kind]) as file:
            file.write(text)
            file.truncate()
        assert Path(target).read_text().endswith(text), "a setup sees its own writes"
    elif kind == "copy":
        shutil.copy(source, target)
    elif kind in ("rename", "move"):
        os.replace(source, target)
    elif kind == "link":
        os.link(source, target)
    elif kind == "symlink":
        Path(target).unlink(missing_ok=True)
        os.symlink(os.path.relpath(source, os.path.dirname(target) or "."), target)
    elif kind == "remove":
        os.remove(target)
    else:
        if kind == "wipe":
            shutil.rmtree(target)
        os.makedirs(target, exist_ok=True)


def perform(operations: list[Operation], *, killed: bool = False) -> None:
    for operation in operations:
        with contextlib.suppress(OSError):  # as if the script had checked that it is possible
            apply(*operation)
    if killed:
        os._exit(0)


@pytest.fixture(autouse=True, scope="module")
def _searched():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(patches, "_unrelated", set())
        patches.search_in_advance()
        yield


def prepare(root: Path, rng: random.Random) -> tuple[Processes, Path]:
    """A job, and a folder with the same content for plain Python."""
    job = Processes(root)
    start = [("write", "", name, f"old {name}\n") for name in FILES if rng.random() < 0.7] + generate(rng, 4)
    for folder in (root / "plain", job.work):
        for name in FOLDERS:
            (folder / name).mkdir(parents=True)
        perform_in(folder, start)
    return job, root / "plain"


def perform_in(folder: Path, operations: list[Operation]) -> None:
    with contextlib.chdir(folder):
        perform(operations)


def remove_created(work: Path, before: dict[str, Any], set_up: list[Operation]) -> None:
    """Remove what the setup has created at free paths. That stays by design, since the new process may need it."""
    kinds = {kind for kind, *_ in set_up}
    texts = tuple(text for kind, _, _, text in set_up if kind in ("write", "append", "edit"))
    for name, content in sorted(tree(work).items(), reverse=True):
        if name in before:
            continue
        if content is None:
            assert kinds - {"move", "rename", "remove"}, (name, set_up)
            (work / name).rmdir()
            continue
        is_written = "symlink" in kinds if isinstance(content, Path) else content.endswith(texts)
        assert is_written or kinds & {"copy", "link"}, (name, set_up)
        (work / name).unlink()


def restart(job: Processes, rng: random.Random, set_up: list[Operation], **variables: str) -> None:
    if rng.random() < 0.3:
        job.run(functools.partial(perform, set_up[: rng.randint(1, len(set_up))], killed=True), **variables)
    job.run(functools.partial(perform, set_up), **variables)


@pytest.mark.parametrize("seed", range(sample_size(20, 600)))
def test_restarts_leave_the_tree_of_plain_python(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    job, plain = prepare(tmp_path, rng)
    set_up = generate(rng, rng.randint(2, 8))
    perform_in(plain, set_up)
    job.run(functools.partial(perform, set_up))
    for _ in range(rng.randint(1, 3)):
        training = generate(rng, rng.randint(0, 6))
        for folder in (plain, job.work):
            perform_in(folder, training)
        before = tree(job.work)
        restart(job, rng, set_up)
        remove_created(job.work, before, set_up)
        assert tree(job.work) == tree(plain), set_up


@pytest.mark.parametrize("seed", range(sample_size(8, 300)))
def test_a_standby_changes_no_file_of_the_running_job(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    job, _ = prepare(tmp_path, rng)
    set_up = [operation for operation in generate(rng, 8) if operation[0] != "append"]
    job.run(functools.partial(perform, set_up))
    perform_in(job.work, generate(rng, 4))
    before = tree(job.work)
    restart(job, rng, set_up, **{env.SETUP_ALONE: "1"})
    assert {name: content for name, content in tree(job.work).items() if name in before} == before, set_up
