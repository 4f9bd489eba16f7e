"""What a run records for `holdfast replay`, and how the command chooses a step and its starting point."""

import math
from pathlib import Path

import pytest

from holdfast.launcher.cli.replay import check_step, choose_start
from holdfast.launcher.records.files import RunRecords
from holdfast.launcher.records.replay_record import RecordedCommand, read_command
from holdfast.proto.errors import ConfigError
from holdfast.proto.replay import Expected


def test_no_secret_is_recorded() -> None:
    harmless = ["train.py", "--max-tokens", "9", "--tokenizer=bpe", "--use-token", "--data", "s3://bucket/a:b@c"]
    secret = ["--hf-token", "s3cret", "--API_KEY=s3cret", "db.password=s3cret", "https://me:s3cret@host/x"]
    secret += ["wandb.key=s3cret", '{"secret": "s3cret"}', "https://s3cret@host/x", "https://host/x?a=1&sig=s3cret"]
    secret += ["Authorization: Bearer s3cret"]
    harmless += ["sqlite://base?mode=ro", '{"tokens": "many"}']
    environment = {"HF_TOKEN": "s3cret", "HOLDFAST_TOKEN": "s3cret", "WORLD_SIZE": "4"}
    command = RecordedCommand.of([*harmless, *secret], False, None, environment)
    assert "s3cret" not in command.encode()
    variables = {"WORLD_SIZE": "4", "HOLDFAST_RECOVERY": "exact"}
    assert (command.argv[: len(harmless)], command.variables) == (harmless, variables)


@pytest.mark.parametrize(
    "text", ["", "[]", '{"argv": [], "is_module": 0, "cwd": "", "script_digest": "", "variables": {}}']
)
def test_a_damaged_command_is_one_error(tmp_path: Path, text: str) -> None:
    (tmp_path / "events.d").mkdir()
    (tmp_path / "events.d/command.json").write_text(text)
    with pytest.raises(ConfigError, match="is damaged"):
        read_command(RunRecords([tmp_path / "events.jsonl"]))


def test_a_replay_starts_from_the_newest_earlier_state_of_its_own_run() -> None:
    there = {10: "ten", 20: "twenty"}
    assert [choose_start(there, step, 0) for step in (10, 20, 21)] == [(0, ""), (10, "ten"), (20, "twenty")]
    with pytest.raises(ConfigError, match=r"resumed from step 15.*pruned"):
        choose_start(there, 18, 15)


def test_only_computed_steps_and_the_one_at_which_the_job_stopped_can_be_replayed() -> None:
    check_step(8, first=3, last=7, until=20)
    for step, until in ((2, 20), (9, 20), (8, 7)):
        with pytest.raises(ConfigError, match="choose from 3 to"):
            check_step(step, first=3, last=7, until=until)


def test_values_are_compared_by_their_bits() -> None:
    assert Expected(math.nan, math.inf, 1).differences(math.nan, math.inf, 1) == []
    assert Expected(0.0, 1.0, 1).differences(-0.0, math.nextafter(1.0, 2.0), 2) == ["loss", "gradient norm", "data"]
