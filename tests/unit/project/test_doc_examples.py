"""The examples of the README and the manual parse. tests/multiprocess/test_manual.py runs the complete ones."""

import argparse
import ast
import re
from unittest import mock

import pytest

from holdfast.launcher import cli
from holdfast.launcher.cli.run import Stopped, build_parser

from support import manual

PARSE_ARGS = argparse.ArgumentParser.parse_args


def parse_and_exit(parser: argparse.ArgumentParser, *arguments):
    PARSE_ARGS(parser, *arguments)
    raise SystemExit(0)


def accepted(words: list[str]) -> bool:
    """Whether the command's own parser accepts these arguments. The command does no work."""
    if words[0] in ("check", "chaos"):
        job = words[words.index("--") + 1 :]
        if not accepted(job[1:] if job[0] == "holdfast" else ["run", *job]):
            return False
    with (
        mock.patch.object(argparse.ArgumentParser, "parse_args", parse_and_exit),
        # `holdfast run` starts its fork server before it parses.
        mock.patch("holdfast.launcher.cli.run.main", lambda argv: build_parser().parse_args(argv)),
    ):
        try:
            return cli.main(words) == 0
        except SystemExit as stop:
            return not stop.code
        except Stopped:
            return False


@pytest.mark.parametrize("page", [page for page in manual.PAGES if manual.command_lines(page)])
def test_every_command_line_is_accepted(page):
    assert [words for words in manual.command_lines(page) if not accepted(words)] == []


@pytest.mark.parametrize(
    "line", ["run --wrong a.py", "check -- --wrong a.py", "ckpt convert a", "top --wrong", "wrong"]
)
def test_a_wrong_command_line_is_noticed(line):
    assert not accepted(line.split())


@pytest.mark.parametrize("page", [page for page in manual.PAGES if manual.python_blocks(page)])
def test_python_blocks_parse_and_each_script_is_run_by_its_page(page):
    words = {word for command, _ in manual.session(page) for word in command.split()}
    for name, source in manual.python_blocks(page):
        ast.parse(source)
        assert not name or name in words


def test_the_readme_shows_sessions_of_the_quickstart_and_the_recommended_command():
    commands = [command for command, _ in manual.session("README.md")]
    assert set(commands) <= {command for command, _ in manual.session(manual.QUICKSTART)}
    assert re.sub(r" --faults \S+", "", commands[0]).split() == manual.recommended_command()
