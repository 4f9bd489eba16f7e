"""The shared readers and parsers give one result for every common way of saving or typing the same input."""

import json
import os
from pathlib import Path

import pytest

from holdfast.launcher.trial.faults.schedule import PlannedFault, read_trace
from holdfast.proto.errors import ConfigError
from holdfast.proto.inputs import limits
from holdfast.proto.inputs.limits import InputError
from holdfast.proto.inputs.terminal import printable
from holdfast.proto.inputs.text import decode, parse_json, read_text
from holdfast.proto.inputs.values import parse_duration, parse_path, parse_size
from holdfast.proto.units import format_duration, format_size

TEXT = "name = 'größe – 5 €'\n\nnext\n"  # noqa: RUF001


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"], ids=repr)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_a_mark_and_every_line_ending_give_the_same_text(encoding, newline):
    assert decode(TEXT.replace("\n", newline).encode(encoding)) == TEXT


@pytest.mark.parametrize("encoding", ["utf-16", "utf-32", "cp1252"])
def test_another_encoding_gets_the_readers_error_with_the_name_of_the_file(encoding, tmp_path):
    (file := tmp_path / "a").write_text(TEXT, encoding)
    with pytest.raises(InputError, match=f"--option {file}: 'utf-8' codec can't decode .* save it as UTF-8"):
        read_text(file, "--option")


def test_a_file_above_its_limit_and_an_endless_device_are_refused(tmp_path):
    (file := tmp_path / "a").write_text("x" * 100)
    assert read_text(file, limit_bytes=100) == "x" * 100
    for path in (file, "/dev/zero"):
        with pytest.raises(InputError, match=f"--option {path}: it is larger than the limit"):
            read_text(path, "--option", limit_bytes=99)


def test_a_pipe_is_read():
    reading, writing = os.pipe()
    os.write(writing, b"a\r\n")
    os.close(writing)
    with open(reading):
        assert read_text(f"/dev/fd/{reading}") == "a\n"


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ('{\n// why\n"a": 1}', "not JSON: .* line 2 column 1"),
        ("", "not JSON"),
        ('{"a": 1, "b": 2, "a": 3}', "'a' occurs twice"),
        pytest.param("[" * 100_000, "Stack overflow", id="endless"),
        pytest.param("[" * 66 + "]" * 66, "nested", id="deep"),
        pytest.param("1" * 5000, "digits", id="long"),
    ],
)
def test_mistakes_in_json_are_named(text, said):
    with pytest.raises(InputError, match=said):
        parse_json(text)


def test_sizes():
    spellings = {"4096": 4096, "5GB": 5 << 30, "1.5GiB": 3 << 29, " 2 m ": 2 << 20, "7B": 7, ".5k": 512, "1P": 1 << 50}
    spellings |= {"2e9": 2 * 10**9, "1_000": 1000, "0": 0, "0.001K": 1, "12 bytes": 12}
    assert {text: parse_size(text) for text in spellings} == spellings


def test_a_size_is_printed_in_the_unit_in_which_it_is_parsed():
    texts = ["0 B", "1023 B", "1 KiB", "1.23 MiB", "80 GiB", "1000 GiB", "10 TiB", "2048 PiB"]
    assert [format_size(parse_size(text)) for text in texts] == texts
    assert format_size(parse_size("80GB")) == "80 GiB"


def test_a_duration_is_printed_as_it_is_parsed():
    texts = ["2.5 ms", "340 ms", "2.41 s", "3 min 20 s", "5 h 2 min", "30 d 4 h"]
    assert [format_duration(parse_duration(text)) for text in texts] == texts


def test_durations():
    spellings = {"90": 90, "1e3": 1000, "+5s": 5, "500ms": 0.5, "2m": 120, "1_0 s": 10, ".5h": 1800, "2 Min": 120}
    spellings |= {"1h30m": 5400, "1d 2h": 93600, "01:30:00": 5400, "1-12:00:00": 129600, "1e99": limits.DURATION_S}
    assert {text: parse_duration(text) for text in spellings} == spellings


@pytest.mark.parametrize("parse", [parse_size, parse_duration])
@pytest.mark.parametrize("text", ["", "-1", "nan", "inf", "1e999", "1,5", "5x", "1:30", "5s3h", "1h30", "9" * 200])
def test_what_is_no_size_or_duration_is_refused(parse, text):
    with pytest.raises(InputError):
        parse(text)


def test_a_tilde_is_the_home_folder_unless_it_follows_a_dot(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", "/home/someone")
    (tmp_path / "~" / "old").mkdir(parents=True)
    wanted = {"~/new": "/home/someone/new", "~/old": "/home/someone/old", "./~/new": tmp_path / "~/new"}
    wanted |= {"~no-such-user/a": "~no-such-user/a", "a/~": "a/~", "run:1/a": "run:1/a"}
    for given, path in wanted.items():
        assert parse_path(given) == parse_path(parse_path(Path(path))) == Path(path)


@pytest.mark.parametrize(
    "url", ["gs://b/k", "HTTPS://h/k", "file:///tmp/a", "cache::s3://b", Path("s3://b/k")], ids=str
)
def test_urls_are_refused(url):
    with pytest.raises(InputError, match=r"folder: .* is a URL"):
        parse_path(url, "folder")


def test_control_characters_become_visible_and_letters_stay():
    assert printable("größe \x1b]0;x\x07\x9b\r\u202e\udc9b") == r"größe \x1b]0;x\x07\x9b\r\u202e\udc9b"
    assert printable("a\n\x1b", keep="\n") == "a\n\\x1b"


@pytest.mark.parametrize(
    "text",
    [
        "1.5,kill,3\n90,slow,0,2.5",
        "SECONDS; Kind ;Target;Hold\n1,5;KILL;3;\n;;;\n90;Slow;0;2,5\n",
        "Faults of March, by rack\nExported 2025-03-01;;;\n\nseconds,kind,target,hold\n1.5,kill,3,\n90,slow,0,2.5",
        "1.5, kill, 3\nTarget;Kind;Hold (s);Seconds\n0;SLOW;2,5;90",
        "sep=;\n1,5;kill;3\n\n90;slow;0;2,5",
        "time (s)\tkind\ttarget\n1.5\tkill\t3.0\n \n1m30s\tslow\t0\t2500ms",
        '"kind","hold","target","seconds","note"\n"kill","","3","1,5","a,\nb"\n"slow","2.5","0","90",""',
        ",seconds,kind,target,hold\n0,1.5,kill,3,\n1,90,slow,0,2.5",
        '# a "comment, with, commas\n#2,kill,1\n#####\n1.5, kill, 3\n90  slow  0  2.5',
    ],
)
def test_every_form_of_a_trace_gives_the_same_faults(text):
    assert read_trace(text, hold_s=7.0) == [PlannedFault(1.5, "kill", (3,), 7.0), PlannedFault(88.5, "slow", (0,), 2.5)]


@pytest.mark.parametrize(
    "row",
    [
        *(
            f"{cell},kill,1"
            for cell in ("#N/A", "#WERT!", "#NAME?", "######", "Err:502", "", "soon", "seconds 4", "-1")
        ),
        *(
            "4,kill,#REF!",
            "4,kill,1.5",
            "4,melt,1",
            "4,kill",
            "4,slow,1,long",
            "1,500;kill;1",
            '4,kill,1,,"open',
            "#NV",
            '"1\n2",kill,1',
        ),
    ],
)
def test_a_row_that_cannot_be_read_is_an_error_that_names_its_line(row):
    with pytest.raises(ConfigError, match=r"^line 4: "):
        read_trace(f"seconds,kind,target\n\n1,kill,0\n{row}\n9,kill,0\n", hold_s=1.0)


@pytest.mark.parametrize(
    "line",
    ["pasted text", '{"event":"rank_lost","time":3,"rank":1,}', '{"event":"rank_lost","time":NaN,"rank":1}', "[]"],
)
def test_a_line_of_an_event_record_that_cannot_be_read_is_named(line):
    first = json.dumps({"event": "rank_lost", "time": 1, "rank": 0})
    with pytest.raises(ConfigError, match=r"^line 2\b"):
        read_trace(f"{first}\n{line}\n{first}\n", hold_s=1.0)


def test_a_title_needs_a_header_below_it():
    with pytest.raises(ConfigError, match=r"^line 1: "):
        read_trace("Faults of March\n1,kill,0\n", hold_s=1.0)


@pytest.mark.parametrize(("above", "line"), [("1,kil,0\n2,kill,1", 1), ("2,kill,1\n1,kil,0", 2)])
def test_a_mistyped_row_beside_valid_ones_is_no_title(above, line):
    with pytest.raises(ConfigError, match=rf"^line {line}: "):
        read_trace(f"{above}\nseconds,kind,target\n3,kill,0\n", hold_s=1.0)


def test_joined_files_may_each_have_a_mark():
    assert read_trace("1,kill,0\n\ufeff2,kill,1\n", hold_s=1.0) == read_trace("1,kill,0\n2,kill,1\n", hold_s=1.0)


@pytest.mark.parametrize("other", ["12,5;kill;1", "12;kill;1", "12,5\tkill\t1"])
def test_a_point_that_may_separate_thousands_is_refused(other):
    with pytest.raises(ConfigError, match=r"^line 2: .* is ambiguous"):
        read_trace(f"{other}\n1.500;hang;0\n", hold_s=1.0)


@pytest.mark.parametrize("text", ["1.500,hang,0", "1.500;hang;0\n12.5;kill;1"])
def test_three_decimals_are_read_in_a_table_with_decimal_points(text):
    assert read_trace(text, hold_s=1.0)[0].wait_s == 1.5
