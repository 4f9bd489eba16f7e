"""holdfast.dcp stores torch.distributed.checkpoint data in memory that survives rank restarts."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
import torch.distributed.checkpoint as dcp

import holdfast.dcp
from holdfast.proto.errors import ConfigError

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")


@pytest.fixture
def memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("HOLDFAST_MEMORY", str(tmp_path))
    for name in ("WORLD_SIZE", "LOCAL_WORLD_SIZE"):
        monkeypatch.setenv(name, "1")
    return tmp_path


def state(value: float) -> dict[str, object]:
    return {"weight": torch.full((5, 3), value), "step": torch.tensor(int(value))}


def read() -> float:
    found = state(0)
    dcp.load(found, storage_reader=holdfast.dcp.Reader())
    assert torch.equal(found["weight"], torch.full((5, 3), float(found["step"])))  # type: ignore[arg-type]
    return float(found["step"])  # type: ignore[arg-type]


def test_the_newest_save_is_read_and_the_only_one_kept(memory: Path) -> None:
    writer = holdfast.dcp.Writer()
    for value in (1.0, 2.0):
        dcp.save(state(value), storage_writer=writer)
        assert read() == value
    dcp.save(state(3.0), storage_writer=holdfast.dcp.Writer(), checkpoint_id="step-3")
    assert read() == 3.0
    assert [path.name for path in memory.iterdir()] == ["dcp-3"]


def test_an_interrupted_save_keeps_the_previous_one_and_does_not_affect_the_next(
    memory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    dcp.save(state(1.0), storage_writer=holdfast.dcp.Writer())
    with monkeypatch.context() as broken:
        broken.setattr(dcp.FileSystemWriter, "finish", lambda *_: 1 / 0)
        with pytest.raises(dcp.CheckpointException):
            dcp.save({**state(2.0), "more": torch.ones(3)}, storage_writer=holdfast.dcp.Writer())
    assert read() == 1.0
    (memory / ".dcp-2" / "left").touch()
    dcp.save(state(4.0), storage_writer=holdfast.dcp.Writer())
    assert read() == 4.0
    assert not (memory / "dcp-2" / "left").exists()


def test_a_missing_checkpoint_or_memory_folder_is_a_config_error(memory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert not holdfast.dcp.saved()
    with pytest.raises(ConfigError, match="no checkpoint is in memory"):
        holdfast.dcp.Reader()
    monkeypatch.setenv("WORLD_SIZE", "2")
    with pytest.raises(ConfigError, match="supports one host only"):
        holdfast.dcp.Writer()
    monkeypatch.delenv("HOLDFAST_MEMORY")
    with pytest.raises(ConfigError, match="holdfast run"):
        holdfast.dcp.saved()
