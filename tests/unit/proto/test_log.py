"""The lines that Holdfast prints for its user."""

import logging
import os
import subprocess
import sys
import tty

import pytest

from holdfast.proto.log import terminal


@pytest.mark.parametrize(("level", "shown"), [("", "abc"), ("debug", "abc"), ("WARNING", "bc"), ("error", "c")])
def test_the_level_selects_the_lines(level, shown, monkeypatch, capsys):
    monkeypatch.setenv("HOLDFAST_LOG_LEVEL", level)
    terminal.info("a")
    terminal.warning("b")
    terminal.error("c")
    assert capsys.readouterr().err == "".join(f"holdfast: {line}\n" for line in shown)


def test_a_script_that_disables_logging_still_sees_warnings(capsys):
    logging.disable()
    try:
        terminal.warning("100% of %s is not protected")
    finally:
        logging.disable(logging.NOTSET)
    assert capsys.readouterr().err == "holdfast: 100% of %s is not protected\n"


BARS = r"""
import logging, os, sys
from holdfast.proto.log import apply_level, job_log, terminal

def bar(stream=sys.stderr):
    print("\rbar", end="", file=stream, flush=True)

apply_level()
job_log.info("first")
if not os.fork():
    bar()
    terminal.info("rank")
    bar(sys.stdout)
    logging.getLogger("holdfast.module").warning("module")
    logging.basicConfig(format="script's %(message)s")
    bar()
    logging.getLogger("holdfast.module").warning("format")
    bar()
    os._exit(0)
os.wait()
job_log.info("agent")
bar()
print(flush=True)
job_log.info("last")
"""


@pytest.mark.parametrize("kind", ["file", "pipe"])
def test_a_message_begins_a_line_after_a_bar_of_any_process_and_adds_no_blank_one(kind, tmp_path):
    with open(tmp_path / "log", "wb") as file:
        target = file if kind == "file" else subprocess.PIPE
        done = subprocess.run([sys.executable, "-c", BARS], stdout=target, stderr=subprocess.STDOUT, check=True)
    lines = ["[holdfast] first", "holdfast: rank", "module", "script's format", "[holdfast] agent", "[holdfast] last\n"]
    assert (done.stdout or (tmp_path / "log").read_bytes()).decode() == "\n\rbar\n".join(lines)


def test_on_a_terminal_a_message_replaces_the_bar(monkeypatch):
    reader, writer = os.openpty()
    tty.setraw(writer)
    with open(reader, "rb") as screen, open(writer, "w") as stream, monkeypatch.context() as patch:
        patch.setattr(sys, "stderr", stream)
        stream.write("\rbar")
        terminal.warning("message")
        assert screen.readline() == b"\rbar\r\x1b[Kholdfast: message\n"
