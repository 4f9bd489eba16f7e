"""Secrets are removed in their common spellings, and other text stays."""

import sys

import pytest

from holdfast.proto.redaction import MASK, redacted_arguments, redactor
from holdfast.runtime.base.rank.excepthook import LINE_LIMIT, describe_error


@pytest.mark.parametrize(
    "words",
    [
        ["--hf-key", "MADEUP"],
        ["--passphrase=MADEUP"],
        ["--env=HF_TOKEN=MADEUP"],
        ["AccountName=a;AccountKey=MADEUP"],
        ["{user: me, token: MADEUP}"],
        ['{"Authorization": "Basic MADEUP"}'],
        ["authorization: bearer MADEUP"],
        ["X-Api-Key: MADEUP"],
        ["s3://id:MADEUP/MADEUP@bucket/data"],
        ["https://a.invalid/data?key=MADEUP"],
        ["hf_" + "MADEUP" * 6],
    ],
    ids=" ".join,
)
def test_a_secret_is_removed_from_arguments_and_from_an_error_that_quotes_them(words):
    assert "MADEUP" not in str(redacted_arguments(words, MASK))
    assert "MADEUP" not in str(redactor({})([f"Command {words} failed", " ".join(words), words]))


def test_settings_and_the_fields_by_which_a_log_is_read_stay():
    words = ["--eos-token", "</s>", "pad_token=<pad>", "--text-key", "content", "http://a.invalid:80/model@main"]
    assert redacted_arguments(words, MASK) == words
    event = {"event": "formed", "job": "seventh", "reason": "llama3-8b has an unknown token: 7", "words": words}
    assert redactor({"RUN_KEY": "seventh", "SORT_KEY": "formed", "TOKENIZER": "llama3-8b"}, words)(event) == event


@pytest.mark.parametrize(
    "quoted", ["MADEUP-argument", "/MADEUP-variable", f"https://me:{'MADEUP' * LINE_LIMIT}@host"], ids=len
)
def test_the_line_that_a_rank_reports_has_no_part_of_its_secrets(quoted, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["train.py", "--hub-token", "MADEUP-argument"])
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "/MADEUP-variable")
    assert describe_error(OSError(f"refused {quoted}"))["what"] in (
        "OSError: refused ***",
        "OSError: refused https://***@host",
    )
