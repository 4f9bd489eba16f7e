"""Parsing the arguments of `holdfast run`, separating them from the script's, and the layout of its help."""

import os
import re
from pathlib import Path

import pytest
from torch.distributed.run import get_args_parser

from holdfast.launcher.agent.forkserver.standby_pool import FLAGS, early_arguments
from holdfast.launcher.cli import COMMANDS, main
from holdfast.launcher.cli.arguments import job_options, parse_before_script, unused_run_options
from holdfast.launcher.cli.chaos import with_own_experiment
from holdfast.launcher.cli.run import Stopped, build_parser, parse
from holdfast.launcher.cli.run_help import TORCHRUN_GROUP
from holdfast.launcher.cli.status import describe
from holdfast.launcher.options import JobOptions
from holdfast.proto.errors import ConfigError
from holdfast.proto.rank_options import RankOptions, options_in

OWN = ["--checkpoint", "model.pt", "--standbys", "0", "-h", "--nproc", "--", "--no-such-option=1", "-m"]


@pytest.mark.parametrize(
    "before",
    [
        [],
        ["--nproc-per-node", "2"],
        ["--nproc_per_node=2", "--standalone"],
        ["-r", "3", "-t3", "--standal", "--standbys=1"],
        ["--master-port", "29401", "--checkpoint-d", "x"],
        ["--"],
    ],
    ids=" ".join,
)
def test_arguments_after_the_scripts_name_are_not_parsed(before: list[str]) -> None:
    arguments = parse_before_script(build_parser(), [*before, "train.py", *OWN])
    assert (arguments.training_script, arguments.training_script_args) == ("train.py", OWN)
    assert arguments.standbys == 1
    if "--standal" not in before:  # abbreviations are resolved only by torch's parser
        assert early_arguments([*before, "train.py", *OWN])[1] == ["train.py"]


def test_arguments_after_a_modules_name_are_not_parsed() -> None:
    arguments = parse_before_script(build_parser(), ["--standalone", "-m", "pack.train", *OWN])
    assert (arguments.module, arguments.training_script, arguments.training_script_args) == (True, "pack.train", OWN)
    assert early_arguments(["--standalone", "-m", "pack.train", *OWN])[1] == ["-m", "pack.train"]


@pytest.mark.parametrize("argv", [[], ["--nproc-per-node"], ["--nproc-per-node", "2"], ["--checkpoint", "x", "a.py"]])
def test_bad_arguments_before_the_scripts_name_are_refused(argv: list[str]) -> None:
    with pytest.raises(Stopped):
        parse_before_script(build_parser(), argv)


def test_options_without_a_value_are_known_before_the_parser_is() -> None:
    flags = {name for action in build_parser()._actions if action.nargs == 0 for name in action.option_strings}
    assert {name.replace("_", "-") for name in flags} == FLAGS


def test_options_survive_encoding_for_the_coordinator() -> None:
    words = ["--redundancy", "rs:2+1", "--lease-min", "4", "--recovery", "stale", "--preload", "a,b", "train.py"]
    options = job_options(parse_before_script(build_parser(), words))
    assert (options.redundancy, options.limits.lease_min_ns, options.preload) == ("rs:2+1", 4_000_000_000, ("a", "b"))
    assert JobOptions.decoded(options.encoded()) == options


def test_the_help_leads_with_the_common_options_and_ends_with_torchruns() -> None:
    parser = build_parser()
    text = parser.format_help().partition("\nexamples:")[0]
    head, *sections = re.split(r"^(\S.*):\n(?=  -)", text, flags=re.MULTILINE)
    groups = {
        title: re.findall(r"^  (?:-\w(?: \w+)?, )?(--[\w-]+)", body, re.MULTILINE)
        for title, body in zip(sections[::2], sections[1::2], strict=True)
    }
    assert head.startswith("usage: holdfast run [OPTION ...] SCRIPT [ARGUMENT ...]\n\n")
    assert head.count("\n") <= 10
    (first, common), *_, (last, rest) = groups.items()
    assert (first, last) == ("common options", TORCHRUN_GROUP)
    assert len(common) <= 12
    assert set(common) >= {"--nproc-per-node", "--nnodes", "--rdzv-endpoint", "--checkpoint-dir", "--resume"}
    assert set(common) >= {"--redundancy", "--max-restarts"}
    assert set(rest) <= get_args_parser()._option_string_actions.keys(), "add a new option to launcher/option_table.py"
    options = {name for name in parser._option_string_actions if name.startswith("--") and "_" not in name}
    assert sorted(name for names in groups.values() for name in names) == sorted(options), "each is shown once"


def test_torchruns_aliases_and_defaults_are_unchanged_after_the_help_is_shown() -> None:
    parser = build_parser()
    parser.format_help()
    actions = {action.dest: action for action in parser._actions}
    for stock in get_args_parser()._actions:
        default = None if stock.dest == "max_restarts" else stock.default  # its default depends on the script
        assert (actions[stock.dest].option_strings, actions[stock.dest].default) == (stock.option_strings, default)


def test_the_status_of_a_job_without_a_leader_is_one_line() -> None:
    (line,) = describe("j", "", {"job": "j", "standby": True})
    assert "no longer the leader" in line


@pytest.mark.parametrize(
    "words",
    [
        *(f"{verb} --no-such-option" for verb in COMMANDS),
        "nope",
        "bench nope",
        "drain",
        "plan --layers 4 --ranks 2 --room inf",
        "run --standbys 0 --lease-user inf train.py",
    ],
)
def test_bad_arguments_of_every_verb_are_one_line_and_exit_code_2(
    words: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "environ", dict(os.environ))  # `holdfast run` modifies the environment
    monkeypatch.setattr("gc.freeze", lambda: None)
    assert main(words.split()) == 2
    out, err = capsys.readouterr()
    (line,) = err.splitlines()
    assert ": error: " in line
    assert not out


def _of_ranks(*words: str) -> RankOptions:
    return options_in(job_options(parse_before_script(build_parser(), [*words, "train.py"])).environment())


def test_the_snapshot_interval_and_the_failure_rate_reach_the_ranks() -> None:
    assert _of_ranks().snapshot_every == 0
    assert _of_ranks("--snapshot-every", "20").snapshot_every == 20
    found = _of_ranks("--snapshot-every=auto", "--mtbf", "5m")
    assert (found.snapshot_every, found.mtbf_s) == ("auto", 300.0)


def test_a_rank_gets_typed_options_and_none_of_the_launchers_own() -> None:
    words = "--protect --zero 1 --skip-steps 3:4 --audit-every 7 --host-lease 9 --standbys 3"
    wanted = RankOptions(protect=True, zero="1", skip_steps="3:4", audit_every=7, host_lease_s=9.0)
    assert _of_ranks(*words.split()) == wanted


@pytest.mark.parametrize("words", ["0", "-3", "1.5", "often", "²", "auto --recovery stale", "5 --recovery neighbours"])
def test_a_bad_snapshot_interval_is_refused(words: str) -> None:
    with pytest.raises(ConfigError, match=r"--snapshot-every (must be auto or a number|does not apply)"):
        _of_ranks("--snapshot-every", *words.split())


@pytest.mark.parametrize("words", ["--sn off", "--snapshot off", "--snapshot=off"])
def test_abbreviations_of_snapshots_are_not_ambiguous(words: str) -> None:
    assert not _of_ranks(*words.split()).snapshots


def test_abbreviations_of_no_python_are_not_ambiguous() -> None:
    assert parse_before_script(build_parser(), ["--no-p", "true"]).no_python


def test_the_heuristics_option_overrides_its_variable(monkeypatch):
    def mode(*words):
        return job_options(parse_before_script(build_parser(), [*words, "train.py"])).heuristics

    assert (mode(), mode("--heuristics", "drop")) == ("on", "drop")
    monkeypatch.setenv("HOLDFAST_HEURISTICS", "off")
    assert (mode(), mode("--heuristics", "on")) == ("off", "on")
    monkeypatch.setenv("HOLDFAST_HEURISTICS", "0")
    with pytest.raises(ConfigError, match="HOLDFAST_HEURISTICS must be one of on, off, drop, got '0'"):
        mode()


PARTS = "--protect --snapshot-every auto --checkpoint-dir runs/a --checkpoint-every auto --resume latest"
LOGS = "--log-dir runs/a/holdfast-logs"


@pytest.mark.parametrize(
    ("typed", "spelled_out"),
    [
        ("", f"{PARTS} {LOGS}"),
        ("--snapshot-every 5 --checkpoint-every 7", f"{PARTS} {LOGS}"),
        ("--snapshot-every= --resume= --log-dir mine", PARTS),
        ("--checkpoint-d s3://bucket/a --resume old", f"{PARTS} {LOGS}"),
        ("--checkpoint-dir none", f"--protect --snapshot-every auto {LOGS}"),
        ("--recovery neighbours", f"{PARTS} {LOGS} --snapshot-every="),
        ("--recovery stale", f"{PARTS} {LOGS} --snapshot-every="),
        ("--no-python", f"{PARTS.removeprefix('--protect')} {LOGS}"),
        ("--no-protect", f"{PARTS.removeprefix('--protect')} {LOGS}"),
        ("--snapshots off", f"--protect {LOGS}"),
        ("--experiment s3://bucket/a", f"{PARTS} --checkpoint-dir s3://bucket/a"),
    ],
    ids=lambda words: words[:40],
)
def test_an_experiment_stands_for_the_parts_that_fit_what_was_typed(typed: str, spelled_out: str) -> None:
    short = parse_before_script(build_parser(), f"--experiment runs/a {typed} train.py".split())
    others = "" if "--experiment" in typed else typed.replace("--no-protect", "")
    long = parse_before_script(build_parser(), f"{spelled_out} {others} train.py".split())
    names = ("protect", "snapshot_every", "checkpoint_dir", "checkpoint_every", "resume", "log_dir")
    assert [getattr(short, name) for name in names] == [getattr(long, name) for name in names]
    assert job_options(short).of_ranks() | {"experiment": ""} == job_options(long).of_ranks()
    assert len(unused_run_options(short, 1)) == (typed == "--snapshots off")


def test_an_experiments_error_names_the_option_that_was_typed(tmp_path: Path) -> None:
    (script := tmp_path / "train.py").touch()
    with pytest.raises(ConfigError, match="--experiment") as raised:
        parse(["--experiment", str(script / "below"), str(script)])
    assert "--checkpoint-dir" not in str(raised.value)
    with pytest.raises(ConfigError, match="--experiment needs a folder"):
        parse(["--experiment", "", str(script)])


@pytest.mark.parametrize("words", ["--experiment real x.py", "--exper=real -- x.py", "-m --experiment real x"])
def test_chaos_gives_an_experiment_another_folder(words: str, tmp_path: Path) -> None:
    command = with_own_experiment(["holdfast", "run", *words.split(), "--experiment", "the script's"], tmp_path)
    arguments = parse_before_script(build_parser(), command[2:])
    assert [Path(arguments.checkpoint_dir)] == [Path(arguments.log_dir).parent] == list(tmp_path.iterdir())
    assert (arguments.module, arguments.training_script_args) == ("-m" in words, ["--experiment", "the script's"])
    others = ["holdfast", "run", "--checkpoint-dir", "real", "--export-dir=real/models", *words.split()]
    moved = parse_before_script(build_parser(), with_own_experiment(others, tmp_path)[2:])
    assert Path(moved.checkpoint_dir).parents[1] == Path(moved.export_dir).parents[1] == tmp_path
    plain = ["holdfast", "run", "x.py", "--experiment", "the script's"]
    assert with_own_experiment(plain, tmp_path) == plain
