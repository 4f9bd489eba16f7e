"""The lines that Holdfast prints for its user."""

import logging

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
