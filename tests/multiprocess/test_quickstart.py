"""The scripts and commands of docs/quickstart.md work in an empty folder and print what the page shows."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from support import warm
from support.jobs import DEADLINE_S

PAGE = Path(__file__).parents[2] / "docs/quickstart.md"
SCRIPT = re.compile(r'^```python title="(.+?)"\n(.*?)^```', re.MULTILINE | re.DOTALL)
COMMAND = re.compile(r"^\$ (.+)\n((?:(?!\$ |```).*\n)*)", re.MULTILINE)
TIMING = re.compile(r"in [\d.]+ m?s|resumed from step \d+, step \d+ committed")
"""Durations, and the step that a recovery resumes from, which depends on how far the last snapshot got."""
RECOVERED = re.compile(r"\[holdfast\] recovered .*\n")
"""The agent prints this while the ranks continue, so it has no fixed place among their lines."""
STRAGGLER = re.compile(r"\[holdfast\] rank \d+ on .* (?:times as long as expected|is no longer slow)\n")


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


def run(command: str, folder: Path) -> str:
    """Run a `holdfast` command, and return stdout and stderr interleaved as on a terminal."""
    program, *arguments = shlex.split(command)
    assert program == "holdfast"
    with warm.Popen(
        [sys.executable, "-m", "holdfast.launcher.cli", *arguments],
        cwd=folder,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            printed, _ = process.communicate(timeout=DEADLINE_S * (2 if arguments == ["demo"] else 1))
        except subprocess.TimeoutExpired:
            process.kill()
            raise
    assert process.returncode == 0, f"{command}\n{printed}"
    return printed


@pytest.mark.slow("runs three jobs and five checkpoint commands in sequence")
def test_the_quickstart_prints_what_it_shows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("HOLDFAST_REPORT")
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    page = PAGE.read_text(encoding="utf-8")
    for name, source in SCRIPT.findall(page):
        (tmp_path / name).write_text(source)
    # The demo takes longer than all other commands together.
    commands = [one for one in COMMAND.findall(page) if one[0] != "holdfast demo" or "HOLDFAST_LONG" in os.environ]
    assert commands

    for command, shown in commands:
        printed = run(command, tmp_path)
        assert matches(shown, printed), f"$ {command}\n{printed}\nbut the page shows:\n{shown}"
