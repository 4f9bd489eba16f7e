"""Streaming datasets and Fabric's loader continue with the same batches after a restart."""

import copy
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from torch.utils.data import DataLoader, DistributedSampler

from holdfast.runtime.protect.data.epoch_loader import Epochs
from holdfast.runtime.protect.data.loader import Batches
from holdfast.runtime.trainer.data_source import make_source

STAGES = {
    "none": lambda data: data,
    "map": lambda data: data.map(lambda rows: {"x": rows["x"][1:]}, batched=True, batch_size=5),
    "shuffle": lambda data: data.shuffle(seed=1, buffer_size=5),
}


def rows(files: list[int]) -> Iterator[dict[str, int]]:
    yield from ({"x": file * 7 + row} for file in files for row in range(7))


def stream(source: str, folder: Path) -> Any:
    datasets = pytest.importorskip("datasets")
    if source == "generator":
        return datasets.IterableDataset.from_generator(rows, gen_kwargs={"files": [0, 1, 2]})
    for file in range(3):
        (folder / f"{file}.jsonl").write_text("\n".join(map(json.dumps, rows([file]))))
    return datasets.load_dataset("json", data_files=f"{folder}/*.jsonl", streaming=True, cache_dir=str(folder))["train"]


def resumed_after(count: int, loaders: Iterator[Any]) -> Batches:
    """Check the batches that follow a restart, into the next epoch, and return the restarted reader."""
    unbroken, resumed = Batches(next(loaders)), Batches(next(loaders))
    for _ in range(count):
        next(unbroken)
    resumed.load_state_dict(copy.deepcopy(unbroken.state_dict()))
    assert [repr(next(resumed)) for _ in range(8)] == [repr(next(unbroken)) for _ in range(8)]
    return resumed


@pytest.mark.parametrize("stateful", [False, True])
@pytest.mark.parametrize(
    ("source", "stage", "by_state"),
    [("json", "none", True), ("json", "map", False), ("generator", "map", True), ("generator", "shuffle", False)],
)
def test_a_stream_resumes_by_its_state_only_where_that_is_exact(
    source: str, stage: str, by_state: bool, stateful: bool, tmp_path: Path
) -> None:
    kind = pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader if stateful else DataLoader
    data = STAGES[stage](stream(source, tmp_path))
    by_state = by_state and stateful  # Only anchors notice a function that draws, and fit another mixture.
    for count in (2, 9):
        resumed = resumed_after(count, (kind(copy.deepcopy(data), batch_size=3) for _ in range(2)))
        assert (not resumed.doubt.reason, resumed.doubt.verifiable) == (by_state, not by_state)


def test_a_loaded_state_does_not_shorten_later_epochs_if_nobody_calls_set_epoch(tmp_path: Path) -> None:
    first, second = (Epochs(DataLoader(stream("generator", tmp_path), batch_size=3), lambda: None) for _ in range(2))
    batches = [batch["x"].tolist() for batch in first]
    first.used = 3
    second.load_state_dict(first.state_dict())
    assert [batch["x"].tolist() for batch in second] == batches[3:]
    second.begin(1)
    assert [batch["x"].tolist() for batch in second] == batches


@pytest.mark.parametrize("stateful", [False, True])
@pytest.mark.parametrize("step", [3, 7])
def test_a_loaded_state_does_not_shorten_a_trainers_later_epochs(step: int, stateful: bool, tmp_path: Path) -> None:
    wrap = pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader if stateful else lambda data: data
    streams = [wrap(stream("generator", tmp_path)) for _ in range(2)]
    unbroken, resumed = (make_source(one, microbatch_size=1, microbatches=3, seed=0).position for one in streams)
    expected = [unbroken.read(later) for later in range(step + 1, 20)]
    resumed.load_state(step, unbroken.state(step))
    assert [resumed.read(later) for later in range(step + 1, 20)] == expected


@pytest.mark.parametrize(("size", "warns"), [(5, False), (None, True)])
def test_a_trainer_warns_of_a_stream_that_loses_samples(size: Any, warns: bool, tmp_path: Path, caplog: Any) -> None:
    data = STAGES["shuffle"](stream("generator", tmp_path)).map(dict, batched=True, batch_size=size)
    make_source(data, microbatch_size=1, microbatches=3, seed=0)
    assert ("may omit samples" in caplog.text) == warns


def test_fabrics_loader_resumes_with_the_order_of_its_epoch() -> None:
    wrapper = pytest.importorskip("lightning.fabric.wrappers")._FabricDataLoader
    samplers = (DistributedSampler(range(12), 1, 0) for _ in range(2))
    assert resumed_after(9, (wrapper(DataLoader(range(12), 3, sampler=one)) for one in samplers)).epoch == 4
