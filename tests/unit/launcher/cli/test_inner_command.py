"""The command behind the options of `holdfast run`: interpreters, console scripts and torchrun."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from holdfast.launcher.agent.ranks.spawner import Program
from holdfast.launcher.cli.inner_command import UserCommand, check_conflicts, unwrap
from holdfast.launcher.cli.run import build_parser
from holdfast.proto import env
from holdfast.proto.errors import ConfigError
from holdfast.runtime.base.children import sitecustomize


@pytest.fixture(autouse=True)
def programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for folder in ("bin", "tool"):
        Path(folder).mkdir()
    files = {
        "train.py": "",
        "deepspeed": "print('a script of the user')",
        "train.sh": "torchrun train.py",
        "bin/tool": f"#!{sys.executable}\nimport tool",
        "bin/torchrun": f"#!{sys.executable}\nfrom torch.distributed.run import main",
        "bin/wrapper": "#!/usr/bin/env bash\npython train.py",
        "bin/foreign": f"#!{tmp_path}/bin/python3.9\nimport foreign",
        "bin/python3.9": "#!/bin/sh\necho /another/site-packages",
    }
    for name, text in files.items():
        Path(name).write_text(text)
        Path(name).chmod(0o755)


def unwrapped(words: str) -> UserCommand:
    return unwrap(words.split(), {"PATH": os.pathsep.join(["bin", os.path.dirname(sys.executable), os.defpath])})


@pytest.mark.parametrize(
    "words",
    [
        "--protect train.py python -m x",
        "--prot train.py torchrun",
        "--standalone -- train.py -- x",
        "--nproc-per-node 2 -m tool -m",
        "--no-python torchrun train.py",
        "deepspeed train.py",
        "absent.py",
        "",
    ],
)
def test_the_command_of_a_plain_script_is_not_changed(words: str) -> None:
    assert unwrapped(words).argv == words.split()


@pytest.mark.parametrize(
    ("words", "meaning"),
    [
        ("--protect python -u train.py -u", "--protect train.py -u"),
        ("python3 -um package.train -c x", "-m package.train -c x"),
        ("--nproc-per-node 2 tool train x.yaml", "--nproc-per-node 2 bin/tool train x.yaml"),
        ("--protect torchrun --nproc_per_node 2 -m train -m", "--protect --nproc_per_node 2 -m train -m"),
        ("python -m torch.distributed.run --standalone train.py", "--standalone train.py"),
        ("-m torch.distributed.run --standalone train.py", "--standalone train.py"),
        ("python bin/torchrun --max-restarts 0 train.py --max-restarts 0", "train.py --max-restarts 0"),
        ("bin/torchrun --max_restarts=10 train.py", "--max_restarts=10 train.py"),
    ],
)
def test_a_command_becomes_options_and_a_script(words: str, meaning: str) -> None:
    assert unwrapped(words).argv == meaning.split()


def test_the_options_of_python_become_variables() -> None:
    environment = unwrapped("python -OO -B -W ignore -Werror::UserWarning train.py").environment
    names = ("PYTHONOPTIMIZE", "PYTHONDONTWRITEBYTECODE", "PYTHONWARNINGS")
    assert [environment[name] for name in names] == ["2", "1", "ignore,error::UserWarning"]


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        ("--protect train.sh", "train.sh is not a Python program"),
        ("--protect wrapper", "wrapper is not a Python program"),
        ("--protect sh train.sh", "sh is not a Python program"),
        ("python -c pass", "python: option -c not recognized"),
        ("python3.9 train.py", "python3.9 belongs to another Python environment"),
        ("foreign train", "foreign belongs to another Python environment"),
    ],
)
def test_a_program_that_cannot_be_a_rank_is_refused(words: str, reason: str) -> None:
    with pytest.raises(ConfigError, match=reason):
        unwrapped(words)


def test_an_option_may_be_given_to_both_commands_only_with_the_same_value() -> None:
    parser = build_parser()
    check_conflicts(parser, unwrapped("--nproc-per-node 2 --max-restarts 3 torchrun --nproc_per_node=2 train.py"))
    with pytest.raises(ConfigError, match="--nproc-per-node is 4 for holdfast run, but 2 for torchrun"):
        check_conflicts(parser, unwrapped("--nproc-per-node 4 torchrun --nproc_per_node=2 train.py"))


def test_an_adopted_rank_gets_its_own_local_rank_as_an_argument() -> None:
    argv, logs = ("train.py", "--local_rank=0"), {"stdout": "", "stderr": "", "error_file": ""}
    first = Program(command=("python", "-u", *argv), environment={"LOCAL_RANK": "0"}, python=(argv, False), **logs)
    adopted = first.for_adopted(5, 2)
    assert adopted.python == (("train.py", "--local_rank=2"), False)
    assert adopted.command[-1] == "--local_rank=2"


@pytest.mark.parametrize("environment", [{}, {"PYTHONPATH": "a:b"}])
def test_a_job_that_is_handed_over_gets_the_programs_own_environment(environment: dict[str, str]) -> None:
    watched = {**environment, **sitecustomize.watching(environment), env.HANDOVER: "name"}
    assert sitecustomize.unwatched(watched) == environment


def test_a_child_in_an_environment_without_holdfast_starts_quietly_and_runs_its_own_sitecustomize() -> None:
    Path("tool/sitecustomize.py").write_text("print('its own')")
    environment = {**sitecustomize.watching({"PYTHONPATH": os.path.abspath("tool")}), env.HANDOVER: "name"}
    command = [sys.executable, "-S", "-c", "import sitecustomize"]  # -S hides the installed packages
    child = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=False)
    assert (child.stdout, child.stderr) == ("its own\n", "")
