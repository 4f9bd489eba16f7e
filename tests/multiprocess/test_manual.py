"""The scripts and sessions of the README and the manual work in an empty folder and print what they show."""

import os
import re
import shlex
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path

import pytest

from support import manual, warm
from support.jobs import DEADLINE_S

IN_CI = (manual.QUICKSTART, "docs/guides/multi-host.md")
PAGES = [
    pytest.param(page, marks=() if page in IN_CI else pytest.mark.long) for page in manual.PAGES if manual.session(page)
]
LONG_COMMAND = r"holdfast demo$| runs/"
"""These take longer than all other commands together. test_recommended_command.py covers the second kind in CI."""
SHOW_EXIT_CODE = "echo $?"
"""A command must succeed, unless the page shows its exit code with this one."""
TIMING = re.compile(r"in [\d.]+ m?s|resumed from step \d+, step \d+ committed")
"""Durations, and the step that a recovery resumes from, which depends on how far the last snapshot got."""
RECOVERED = re.compile(r"\[holdfast\] recovered .*\n")
"""The agent prints this while the ranks continue, so it has no fixed place among their lines."""
STRAGGLER = re.compile(r"\[holdfast\] rank \d+ on .* (?:times as long as expected, .*|is no longer slow)\n")


def comparable(output: str) -> str:
    """The output without what depends on the machine's speed, and with the lines about recoveries first."""
    output = TIMING.sub("TIMING", STRAGGLER.sub("", output))
    return "".join(RECOVERED.findall(output)) + RECOVERED.sub("", output)


def matches(shown: str, printed: str) -> bool:
    """Compare output with the page, where `...` is any text within a line or, on its own, any number of lines."""
    pattern = "".join(
        r"(?:.*\n)*" if line == "..." else ".*".join(map(re.escape, line.split("..."))) + r"\n"
        for line in comparable(shown).splitlines()
    )
    return re.fullmatch(pattern, comparable(printed)) is not None


def run(command: str, folder: Path, start: type[subprocess.Popen] = warm.Popen, exit_code: int = 0) -> str:
    """Run a `holdfast` command, and return stdout and stderr interleaved as on a terminal."""
    program, *arguments = shlex.split(command)
    assert program == "holdfast"
    with start(
        [sys.executable, "-m", "holdfast.launcher.cli", *arguments],
        cwd=folder,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            printed, _ = process.communicate(timeout=DEADLINE_S * (4 if "HOLDFAST_LONG" in os.environ else 1))
        except subprocess.TimeoutExpired:
            process.kill()
            raise
    assert process.returncode == exit_code, f"{command}\n{printed}"
    return printed


@pytest.fixture
def folder(page: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder that holds only the scripts that the page may use."""
    monkeypatch.delenv("HOLDFAST_REPORT")
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    for name, source in manual.scripts(page).items():
        (tmp_path / name).write_text(source)
    return tmp_path


@pytest.mark.slow("runs a page's jobs in sequence")
@pytest.mark.parametrize("page", PAGES)
def test_a_page_prints_what_it_shows(page: str, folder: Path) -> None:
    for (command, shown), (following, answer) in pairwise([*manual.session(page), ("", "")]):
        if command == SHOW_EXIT_CODE:
            continue
        if re.search(LONG_COMMAND, command) and "HOLDFAST_LONG" not in os.environ:
            continue
        printed = run(command, folder, exit_code=int(answer) if following == SHOW_EXIT_CODE else 0)
        assert matches(shown, printed), f"$ {command}\n{printed}\nbut the page shows:\n{shown}"


@pytest.mark.long
@pytest.mark.slow("runs three agents")
@pytest.mark.parametrize("page", ["docs/guides/multi-host.md"])
def test_the_pipeline_on_three_hosts_prints_the_losses_of_the_quickstart(page: str, folder: Path, free_port) -> None:
    endpoint = f"127.0.0.1:{free_port()}"
    command = shlex.join(["holdfast", *manual.command_lines(page)[0]]).replace("host0:29400", endpoint)
    assert endpoint in command
    with ThreadPoolExecutor(3) as pool:
        printed = "".join(pool.map(lambda _: run(command, folder, subprocess.Popen), range(3)))
    shown = next(shown for line, shown in manual.session(manual.QUICKSTART) if line.endswith("pipeline.py"))
    losses = re.compile(r"step \d+: loss .*")
    assert losses.findall(printed) == losses.findall(shown) != []
