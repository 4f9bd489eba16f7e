"""A Hugging Face stream resumes with the batches of the plain loader, and reads a bounded number of samples again."""

import copy
import json
import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache, wraps
from itertools import count, islice
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from holdfast.ckpt.memory import metadata as blob
from holdfast.proto import env
from holdfast.proto.errors import ConfigError
from holdfast.proto.log import terminal
from holdfast.runtime.base.data.anchors import reader
from holdfast.runtime.base.data.anchors.preparation import is_unprepared
from holdfast.runtime.base.data.anchors.trainer_stream import AnchoredStream
from holdfast.runtime.base.data.loaders import END
from holdfast.runtime.base.data.rereading import FEW_FILES, RereadCost
from holdfast.runtime.base.data.stream import Steps
from holdfast.runtime.base.repeat.choices import Choices
from holdfast.runtime.heuristics.stream_seeds import StreamSeeds
from holdfast.runtime.protect.data.epoch_loader import Epochs
from holdfast.runtime.protect.data.loader import Batches
from holdfast.runtime.trainer.data_source import in_microbatches, make_source

from compatibility import stored_jobs
from support.variants import long_except

datasets = pytest.importorskip("datasets")
AGAIN = "from the start of the epoch"
OTHER_BATCHES = "also yields other batches"


@pytest.fixture(autouse=True)
def frequent_marks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader, "MARK_EVERY", 2)


def rows(files: list[int], size: int) -> Iterator[dict[str, int]]:
    yield from ({"x": file * 1000 + row} for file in files for row in range(size + 3 * file))


def built_once(build: Any) -> Any:
    cached = cache(build)
    return wraps(build)(lambda *given: copy.deepcopy(cached(*given)))


@built_once
def generated(files: int = 4, size: int = 14) -> Any:
    return datasets.IterableDataset.from_generator(rows, gen_kwargs={"files": list(range(files)), "size": size})


@built_once
def tables(files: int = 4, size: int = 14) -> Any:
    return datasets.Dataset.from_list(list(rows(list(range(files)), size))).to_iterable_dataset(files)


def shuffled(data: Any, size: int = 7) -> Any:
    return data.shuffle(seed=1, buffer_size=size, max_buffer_input_shards=2)


def packed(data: Any) -> Any:
    return data.map(lambda rows: {"x": [x + sum(rows["x"]) for x in rows["x"] if x % 4]}, batched=True, batch_size=5)


def augmented(data: Any) -> Any:
    return data.map(lambda row: {"x": row["x"] + random.random()})


def mixed(source: Any, strategy: str, **options: Any) -> Any:
    return datasets.interleave_datasets([shuffled(source()), packed(source(2))], stopping_strategy=strategy, **options)


def masking(samples: list[Any]) -> Any:
    return torch.tensor([float(sample["x"]) for sample in samples], dtype=torch.float64) + torch.rand(())


class Packer(IterableDataset):
    """Packs in its own class, and relies on the stream's state_dict()."""

    def __init__(self, data: Any) -> None:
        self.data = data
        self.tokens: list[int] = []

    def __iter__(self) -> Iterator[Any]:
        for row in self.data:
            self.tokens += [row["x"]] * (row["x"] % 3 + 1)
            if len(self.tokens) >= 3:
                yield {"x": sum(self.tokens.pop(0) for _ in range(3))}
        self.tokens = []

    def state_dict(self) -> dict[str, Any]:
        return {"data": self.data.state_dict(), "tokens": self.tokens}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.data.load_state_dict(state["data"])
        self.tokens = state["tokens"]


def sharded(data: Any) -> Any:
    return pytest.importorskip("accelerate.data_loader").IterableDatasetShard(data, 3, False, 2, 1)


def by_node(data: Any) -> Any:
    return pytest.importorskip("datasets.distributed").split_dataset_by_node(data, 1, 3)


STREAMS: dict[str, Callable[[Any], Any]] = {
    "shuffle": lambda source: shuffled(source()),
    "two shuffles": lambda source: shuffled(packed(shuffled(source(), 4)), 1).with_format("torch"),
    "large buffer": lambda source: shuffled(source(), 1000),
    "filter": lambda source: shuffled(source().filter(lambda row, at: at % 3, with_indices=True)),
    "indices": lambda source: shuffled(source()).map(lambda _, at: {"x": at}, True, batched=True, batch_size=4),
    "arrow": lambda source: (
        shuffled(source()).with_format("arrow").map(lambda rows: rows[1:], batched=True, batch_size=6).with_format(None)
    ),
    "arrow filter": lambda source: shuffled(
        source().with_format("arrow").filter(lambda rows: rows["x"][0].as_py() % 5 < 3).with_format("numpy")
    ),
    "first exhausted": lambda source: mixed(source, "first_exhausted"),
    "all exhausted": lambda source: shuffled(mixed(source, "all_exhausted", probabilities=[0.6, 0.4], seed=2)),
    "no replacement": lambda source: mixed(source, "all_exhausted_without_replacement"),
    "concatenate": lambda source: datasets.concatenate_datasets([shuffled(source(2)), shuffled(source(3))]),
    "skip take repeat": lambda source: shuffled(source()).skip(5).take(25).repeat(3),
    "by node": lambda source: by_node(shuffled(source())),
    "augment": lambda source: augmented(shuffled(source())).filter(lambda _: random.random() < 0.8),
    "own class": lambda source: Packer(shuffled(source())),
    "shard": lambda source: sharded(augmented(shuffled(source()))),
}


def stored(state: Any) -> Any:
    return blob.decode(json.loads(json.dumps(blob.encode(state)[0])))


def trained(batch: Any) -> Any:
    return (batch.unbind()[0] if batch.is_nested else batch).tolist(), torch.rand(()).item()


def check_resumes(make: Callable[[], Any], every: int, edit: Callable[[Any], Any] = stored) -> None:
    """Restart after each `every` batches of two epochs, and compare the batches and draws with the plain loader's."""
    plain = make()
    batches = Batches(make())
    expected = []
    torch.manual_seed(0)
    random.seed(0)
    for epoch in range(2):
        getattr(plain.dataset, "set_epoch", int)(epoch)
        expected += map(trained, plain)
    torch.manual_seed(0)
    random.seed(0)
    for number, wanted in enumerate(expected, 1):
        assert trained(next(batches)) == wanted, number
        if number % every == 0:
            state = edit(batches.state_dict())
            batches.close()
            generator = random.getstate()
            batches = Batches(make())
            random.setstate(generator)
            batches.load_state_dict(state)
    batches.close()


@pytest.mark.parametrize("source", [generated, tables])
@pytest.mark.parametrize("name", long_except(STREAMS, "two shuffles", "first exhausted", "shard"))
def test_a_stream_resumes_after_any_batch(name: str, source: Any, capfd: Any) -> None:
    check_resumes(lambda: DataLoader(STREAMS[name](source), 3, collate_fn=masking), every=1)
    assert AGAIN not in capfd.readouterr().err


@pytest.mark.parametrize(
    ("name", "stateful", "options"),
    [
        ("augment", False, {"num_workers": 3, "drop_last": True}),
        pytest.param("shuffle", False, {"num_workers": 2, "persistent_workers": True}, marks=pytest.mark.long),
        pytest.param("all exhausted", True, {"num_workers": 2}, marks=pytest.mark.long),
        pytest.param("shuffle", True, {"num_workers": 2, "persistent_workers": True}, marks=pytest.mark.long),
        pytest.param("arrow", True, {}, marks=pytest.mark.long),
        pytest.param("shard", False, {"num_workers": 2}, marks=pytest.mark.long),
        pytest.param("own class", False, {"num_workers": 2}, marks=pytest.mark.long),
    ],
)
@pytest.mark.filterwarnings("ignore:This DataLoader will create")
def test_workers_resume_in_their_turns(name: str, stateful: bool, options: Any, capfd: Any) -> None:
    kind = pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader if stateful else DataLoader
    check_resumes(lambda: kind(STREAMS[name](tables), 3, collate_fn=masking, **options), every=5)
    assert AGAIN not in capfd.readouterr().err


class NoisyPacker(Packer):
    def __init__(self, data: Any) -> None:
        super().__init__(data)
        self.generator = torch.Generator()

    def __iter__(self) -> Iterator[Any]:
        for row in super().__iter__():
            yield {"x": row["x"] + torch.rand((), generator=self.generator).item()}

    def state_dict(self) -> dict[str, Any]:
        return super().state_dict() | {"tokens": np.array(self.tokens), "generator": self.generator.get_state()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state | {"tokens": state["tokens"].tolist()})
        self.generator.set_state(state["generator"])


def test_a_datasets_state_may_have_tensors_and_arrays(capfd: Any) -> None:
    check_resumes(lambda: DataLoader(NoisyPacker(shuffled(generated())), 3, collate_fn=masking), every=11)
    assert AGAIN not in capfd.readouterr().err


@pytest.mark.parametrize(("files", "workers", "announced"), [(1, 0, True), (2, 0, True), (4, 0, False), (4, 2, True)])
def test_a_stream_that_can_skip_no_file_is_announced(files: int, workers: int, announced: bool, capfd: Any) -> None:
    batches = Batches(DataLoader(shuffled(generated(files)), num_workers=workers))
    for _ in range(10):
        next(batches)
    batches.close()
    assert (FEW_FILES in capfd.readouterr().err) == announced


def test_the_projected_cost_is_corrected_if_the_work_comes_in_blocks(capfd: Any) -> None:
    cost = RereadCost(iter(()))
    for number in range(10_000):
        cost.add(0.0001 if number % 128 else 1.0, "it is a test")
    first, second = capfd.readouterr().err.splitlines()
    assert "about 10 s" in first
    assert "about 13 min" in second


def test_a_repeated_setup_shuffles_and_mixes_as_before_without_a_seed(monkeypatch: pytest.MonkeyPatch) -> None:
    def orders(job: str, rank: str) -> list[Any]:
        environment = {env.SEED: job, "RANK": rank}
        with monkeypatch.context() as patch:
            patch.setattr(datasets.IterableDataset, "shuffle", datasets.IterableDataset.shuffle)
            patch.setattr(datasets, "interleave_datasets", wraps(mix)(lambda *given, **named: mix(*given, **named)))
            StreamSeeds(Choices(environment), environment).hooks()["datasets"](datasets)
            assert list(generated(1).shuffle(0)) == seeded
            mixture = datasets.interleave_datasets([generated(1), generated(2)], [0.5, 0.5])
            return [list(data) for data in (generated(1).shuffle(), generated(1).shuffle(None), mixture)]

    mix = datasets.interleave_datasets
    seeded = list(generated(1).shuffle(0))
    first = orders("job", "0")
    assert first == orders("job", "0")
    assert first[0] not in (first[1], orders("job", "1")[0], orders("other", "0")[0])


def without_duplicates(data: Any) -> Any:
    seen = set()
    return data.filter(lambda row: row["x"] % 50 not in seen and not seen.add(row["x"] % 50))


@pytest.mark.parametrize(
    ("stages", "reason"),
    [(without_duplicates, "a variable that changes"), (lambda data: packed(augmented(data)), "draws from a global")],
)
def test_a_stream_that_depends_on_its_history_is_announced_and_read_again(stages: Any, reason: str, capfd: Any) -> None:
    check_resumes(lambda: DataLoader(stages(shuffled(tables())), 2, collate_fn=masking, num_workers=1), every=12)
    assert reason in (printed := capfd.readouterr().err)
    assert "after 100,000 batches" in printed


@pytest.mark.parametrize("stages", [without_duplicates, lambda data: packed(augmented(data))])
def test_the_functions_of_an_unshuffled_generator_are_watched_too(stages: Any) -> None:
    check_resumes(lambda: DataLoader(stages(generated()), 2, collate_fn=masking), every=9)


def test_a_position_keeps_its_kind_whether_or_not_the_restarted_script_loads_a_state() -> None:
    def make(loads: bool) -> Any:
        data = packed(generated())
        if loads:
            data.load_state_dict(data.state_dict())
        return Batches(data)

    for loads in (False, True):
        first = make(loads)
        for _ in range(9):
            next(first)
        second = make(not loads)
        second.load_state_dict(stored(first.state_dict()))
        assert [next(second) for _ in range(9)] == list(packed(generated()))[9:18]


class Reshuffler(Packer):
    def __iter__(self) -> Iterator[Any]:
        while True:
            yield from self.data
            self.data.set_epoch(self.data.epoch + 1)


def test_a_class_that_reshuffles_its_stream_resumes_in_the_same_pass(capfd: Any) -> None:
    plain, first, second = (DataLoader(Reshuffler(shuffled(generated(1))), None) for _ in range(3))
    batches = Batches(first)
    for _ in range(20):
        next(batches)
    resumed = Batches(second)
    resumed.load_state_dict(stored(batches.state_dict()))
    assert [next(resumed) for _ in range(30)] == list(islice(plain, 20, 50))
    assert AGAIN not in capfd.readouterr().err


class Counting(IterableDataset):
    """Skips the rows that it has read by itself, and counts its passes."""

    def __init__(self) -> None:
        self.data = shuffled(generated(1))
        self.state = {"rows": 0, "passes": 0}

    def __iter__(self) -> Iterator[Any]:
        worker = getattr(get_worker_info(), "id", 0)
        for row in islice(self.rows(), self.state["rows"], None):
            self.state["rows"] += 1
            yield {"x": self.value_of(row) + 100 * self.state["passes"] + 1000 * worker}
        self.state = {"rows": 0, "passes": self.state["passes"] + 1}

    def rows(self) -> Any:
        return self.data

    def value_of(self, row: Any) -> float:
        return row["x"]

    def state_dict(self) -> dict[str, Any]:
        return dict(self.state)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.state = dict(state)


class Copying(Counting):
    def rows(self) -> Any:
        return copy.deepcopy(self.data)


def test_a_class_may_copy_its_stream_while_it_is_read(capfd: Any) -> None:
    check_resumes(lambda: DataLoader(Copying(), 3, collate_fn=masking), every=4)
    assert AGAIN not in capfd.readouterr().err


class Forgetful(Copying):
    """Its state omits a buffer and a generator."""

    def __init__(self) -> None:
        super().__init__()
        self.parts = SimpleNamespace(recent=[], generator=random.Random(0))

    def value_of(self, row: Any) -> float:
        self.parts.recent.append(row["x"])
        return sum(self.parts.recent) + self.parts.generator.random()


class Unloadable(Copying):
    def load_state_dict(self, state: dict[str, Any]) -> None:
        raise NotImplementedError


@dataclass
class Boxed:
    values: Any


@pytest.mark.parametrize(
    ("kind", "collate"), [(Forgetful, masking), (Unloadable, masking), (Counting, lambda rows: Boxed(masking(rows)))]
)
def test_a_failed_attempt_to_resume_is_noticed_and_leaves_no_trace(kind: Any, collate: Any, capfd: Any) -> None:
    plain, first, second = (DataLoader(kind(), 1, collate_fn=collate) for _ in range(3))
    torch.manual_seed(0)
    expected = list(map(repr, plain))
    torch.manual_seed(0)
    batches = Batches(first)
    for _ in range(6):
        next(batches)
    resumed = Batches(second)
    resumed.load_state_dict(stored(batches.state_dict()))
    assert [repr(next(resumed)) for _ in range(8)] == expected[6:]
    assert "at its saved position" in (printed := capfd.readouterr().err)
    assert OTHER_BATCHES not in printed


@pytest.mark.parametrize("workers", long_except([0, 2], 0))
def test_a_dataset_that_counts_its_passes_resumes_before_its_first_mark_of_an_epoch(workers: int) -> None:
    plain, first, second = (
        DataLoader(Copying(), 5, num_workers=workers, persistent_workers=workers > 0) for _ in "123"
    )
    epochs = [[batch["x"].tolist() for batch in plain] for _ in range(4)]
    batches = Batches(first)
    for _ in range(2 * len(epochs[0])):
        next(batches)
    assert batches.within() is END
    batches.begin(2)
    resumed = Batches(second)
    resumed.load_state_dict(stored(batches.state_dict()))
    assert [next(resumed)["x"].tolist() for _ in epochs[2] + epochs[3]] == epochs[2] + epochs[3]
    batches.close()
    resumed.close()


def test_a_state_that_the_script_sets_for_an_epoch_is_kept() -> None:
    first, second, plain = (Copying() for _ in range(3))
    batches = Batches(DataLoader(first, 20))
    next(batches)
    assert batches.within() is END
    batches.begin(1)
    resumed = Batches(DataLoader(second, 20))
    resumed.load_state_dict(stored(batches.state_dict()))
    second.state["passes"] = plain.state["passes"] = 7
    assert next(resumed)["x"].tolist() == [row["x"] for row in plain]


def doubled(data: Any) -> Iterator[Any]:
    yield from ({"x": 2 * row["x"]} for row in data)


def test_a_generator_may_read_another_stream(capfd: Any) -> None:
    data = datasets.IterableDataset.from_generator(doubled, gen_kwargs={"data": shuffled(generated(1))})
    check_resumes(lambda: DataLoader(copy.deepcopy(data), 3, collate_fn=masking), every=4)
    assert AGAIN not in capfd.readouterr().err


@pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")
def test_batches_without_a_digest_are_announced_and_read_again(capfd: Any) -> None:
    def nested(samples: list[Any]) -> Any:
        return torch.nested.nested_tensor([masking(samples)])

    check_resumes(lambda: DataLoader(shuffled(generated(1)), 1, collate_fn=nested), every=12)
    assert "its batches cannot be compared" in capfd.readouterr().err


class OwnIterator(IterableDataset):
    def __iter__(self) -> Any:
        self.rows = rows([0], 40)
        return self

    def __next__(self) -> Any:
        return next(self.rows)


def test_a_dataset_without_a_state_is_announced_and_read_again(capfd: Any) -> None:
    check_resumes(lambda: DataLoader(OwnIterator(), 3, collate_fn=masking), every=11)
    assert "because OwnIterator has no state_dict()" in capfd.readouterr().err


class Stateless(IterableDataset):
    def __iter__(self) -> Iterator[int]:
        yield from range(30)


@pytest.mark.long
def test_torchdatas_loader_is_announced_if_its_dataset_has_no_state(capfd: Any) -> None:
    kind = pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader
    steps_of(kind(Stateless())).read(9)
    list(Epochs(kind(Stateless()), lambda: None))
    assert capfd.readouterr().err.count("because Stateless has no state_dict()") == 2


def test_a_position_without_an_anchor_opens() -> None:
    def earlier(state: Any) -> Any:
        return {key: value for key, value in state.items() if key not in ("anchor", "carried")}

    check_resumes(lambda: DataLoader(shuffled(tables()), 3, collate_fn=masking), 9, earlier)


@pytest.mark.parametrize("other", [lambda: shuffled(tables(), 9), lambda: packed(shuffled(generated()))])
def test_another_stream_is_read_from_its_start(other: Any, capfd: Any) -> None:
    first = Batches(shuffled(tables()))
    for _ in range(40):
        next(first)
    second = Batches(other())
    second.load_state_dict(first.state_dict())
    assert [next(second) for _ in range(9)] == list(other())[40:49]
    assert "at its saved position" in (printed := capfd.readouterr().err)
    assert OTHER_BATCHES in printed


@pytest.mark.parametrize(
    ("workers", "later_workers", "buffer", "doubts"),
    [(0, 0, 7, 0), (2, 2, 7, 0), (0, 0, 9, 1), (2, 2, 9, 1), (0, 2, 7, 1)],
)
def test_a_resume_is_doubted_only_if_it_cannot_reproduce_the_recorded_batch(
    workers: int, later_workers: int, buffer: int, doubts: int
) -> None:
    first = Batches(DataLoader(shuffled(tables()), 2, num_workers=workers))
    for _ in range(9):
        next(first)
    second = Batches(DataLoader(shuffled(tables(), buffer), 2, num_workers=later_workers))
    second.load_state_dict(first.state_dict())
    first.close()
    reports = []
    second.doubt.watch(lambda: reports.append("doubt"))
    for _ in range(6):
        next(second)
    second.close()
    assert len(reports) == doubts


def test_batches_that_were_read_ahead_keep_their_random_numbers() -> None:
    loaders = (DataLoader(augmented(shuffled(tables())), 3, collate_fn=masking) for _ in range(2))
    first, second = (Epochs(loader, lambda: None) for loader in loaders)
    expected = [trained(batch)[0] for batch in islice(first, 12)]
    first.used = 9
    second.load_state_dict(stored(first.state_dict()))
    assert [batch.tolist() for batch in islice(second, 3)] == expected[9:]


def test_neither_the_position_nor_the_repeated_work_grows(tmp_path: Path) -> None:
    reads = tmp_path / "reads"

    def tokenize(row: Any) -> Any:
        with reads.open("a") as file:
            file.write(".")
        return row

    def make() -> Any:
        return Batches(DataLoader(shuffled(generated(4, 800).map(tokenize), 16), 10))

    batches = make()
    for _ in range(299):
        next(batches)
    (mark,) = batches.state_dict()["anchor"]["marks"]
    next(batches)
    state = batches.state_dict()
    assert state["anchor"]["marks"][0] is mark
    assert len(mark) < 1500
    expected = next(batches)["x"].tolist()
    batches.close()
    reads.write_text("")
    resumed = make()
    resumed.load_state_dict(state)
    assert next(resumed)["x"].tolist() == expected
    assert reads.stat().st_size < 150


def steps_of(data: Any) -> Any:
    return make_source(data, microbatch_size=1, microbatches=3, seed=0).position


@pytest.mark.parametrize("workers", long_except([None, 0, 2], None, 0))
def test_a_trainer_resumes_a_shuffled_stream(workers: int | None, capfd: Any) -> None:
    def make() -> Any:
        data = packed(shuffled(tables()))
        return data.batch(3) if workers is None else DataLoader(data, 3, num_workers=workers, collate_fn=list)

    expected = [*make(), *make()]
    steps = steps_of(make())
    for step in range(1, len(expected) // 3):
        assert [*map(steps.prepared, steps.read(step))] == expected[3 * step - 3 : 3 * step]
        steps.read(step + 1)
        state = stored(steps.state(step))
        steps = steps_of(make())
        steps.load_state(step, state)
        steps.catch_up()
        assert not steps.differs(step)
    assert AGAIN not in capfd.readouterr().err


@pytest.mark.parametrize("stages", [augmented, lambda data: packed(augmented(data)), without_duplicates])
def test_a_trainer_repeats_the_random_numbers_and_the_history_of_a_stream(stages: Any) -> None:
    unbroken, resumed = (steps_of(stages(shuffled(tables()))) for _ in range(2))
    expected = [unbroken.read(step) for step in (5, 6, 7)]
    resumed.load_state(4, stored(unbroken.state(4)))
    assert [resumed.read(step) for step in (5, 6, 7)] == expected


def test_a_trainer_stacks_the_rows_of_a_stream_unless_it_has_batches() -> None:
    data = packed(shuffled(tables())).map(lambda row: {"tokens": [row["x"], 1]})
    expected = [row["tokens"] for row in islice(data, 6)]
    for given in (data, data.batch(2).with_format("torch")):
        steps = steps_of(in_microbatches(given, 2))
        assert [steps.prepared(item)["tokens"].tolist() for item in steps.read(1)] == [
            expected[first : first + 2] for first in (0, 2, 4)
        ]
    with pytest.raises(ConfigError, match="'tokens' of the stream cannot be stacked"):
        steps_of(in_microbatches(tables().map(lambda row: {"tokens": [0] * (1 + row["x"])}), 2)).read(1)


def independent(data: Any) -> Any:
    data.independent_rows = True
    return data


def tokenized(log: Path, files: int = 4) -> Any:
    def tokenize(row: dict[str, Any]) -> dict[str, Any]:
        with log.open("a") as file:
            file.write(".")
        return {"input": [row["x"], 2 * row["x"]]}

    return shuffled(tables(files, 240 // files)).map(tokenize).select_columns("input").with_format("torch")


def microbatches_of(source: Any, step: int, wanted: Any) -> list[Any]:
    source.names = None
    source.begin(step)
    return [source.microbatch(step, index)[0]["input"].tolist() for index in wanted]


@pytest.mark.parametrize(("workers", "files"), [(0, 4), (2, 4), (2, 1)])
def test_four_replicas_together_tokenize_little_more_than_one(workers: int, files: int, tmp_path: Path) -> None:
    def loader(log: str) -> Any:
        return DataLoader(independent(tokenized(tmp_path / log, files)), 2, num_workers=workers)

    expected = [batch["input"].tolist() for batch in loader("plain")]
    for replica in range(4):
        wanted = {2 * replica: 1, 2 * replica + 1: 1}
        source = make_source(loader("replicas"), microbatch_size=2, microbatches=8, seed=0, wanted=wanted)
        for step in range(1, 15):
            assert microbatches_of(source, step, wanted) == [expected[8 * step - 8 + index] for index in wanted]
            assert source.digests(step).keys() >= wanted.keys()
    together = (tmp_path / "replicas").stat().st_size
    assert together <= 1.25 * 14 * 8 * 2
    resumed = make_source(loader("resumed"), microbatch_size=2, microbatches=8, seed=0)
    resumed.position.load_state(12, stored(source.position.state(12)))
    resumed.position.catch_up()
    assert not resumed.position.differs(12)
    later = [batch for step in range(13, 17) for batch in microbatches_of(resumed, step, range(8))]
    assert later == (2 * expected)[96:128]


def numbered(data: Any) -> Any:
    numbers = count()
    return data.map(lambda row: {"x": next(numbers)})


def labelled(data: Any) -> Any:
    labels = (number * number for number in count())
    return data.map(lambda row: {"x": next(labels)})


@pytest.mark.parametrize(
    ("stages", "reason"),
    [
        (lambda data: independent(augmented(data)), "draw"),
        (numbered, "independent_rows"),
        (labelled, "independent_rows"),
        (lambda data: independent(packed(data)), "batched"),
    ],
)
def test_functions_that_must_see_every_row_run_on_every_rank_with_one_message(
    stages: Any, reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    messages: list[str] = []
    monkeypatch.setattr(terminal, "info", messages.append)
    source = make_source(stages(shuffled(tables())), microbatch_size=1, microbatches=4, seed=0, wanted={1: 1})
    plain = Steps(stages(shuffled(tables())), count=4, seed=0, what="")
    for step in range(1, 6):
        source.begin(step)
        assert source.position.read(step) == plain.read(step)
    assert [reason in message and "map-style" in message for message in messages] == [True]


def test_a_job_resumes_without_the_declaration_that_it_had(tmp_path: Path, capfd: Any) -> None:
    def source(declare: Any) -> Any:
        loader = DataLoader(declare(tokenized(tmp_path / "log")), 2)
        return make_source(loader, microbatch_size=2, microbatches=8, seed=0)

    first = source(independent)
    expected = [microbatches_of(first, step, range(8)) for step in range(1, 6)]
    resumed = source(lambda data: data)
    resumed.position.load_state(3, stored(first.position.state(3)))
    resumed.position.catch_up()
    assert not resumed.position.differs(3)
    assert [microbatches_of(resumed, step, range(8)) for step in (4, 5)] == expected[3:]
    assert not any(map(is_unprepared, resumed.position.read(5)))
    assert OTHER_BATCHES not in capfd.readouterr().err


@pytest.mark.parametrize("stages", [numbered, labelled])
def test_a_function_with_an_iterator_resumes_with_the_rows_of_a_plain_loop(stages: Any) -> None:
    expected = list(stages(shuffled(tables())))
    first, resumed = (Batches(stages(shuffled(tables()))) for _ in range(2))
    assert [next(first) for _ in range(9)] == expected[:9]
    resumed.load_state_dict(stored(first.state_dict()))
    assert [next(resumed) for _ in range(9)] == expected[9:18]
    unbroken, restarted = (steps_of(stages(shuffled(tables()))) for _ in range(2))
    unbroken.read(5)
    restarted.load_state(4, stored(unbroken.state(4)))
    assert restarted.read(5) + restarted.read(6) == expected[12:18]


def test_a_position_of_an_earlier_release_continues_with_the_same_microbatches(tmp_path: Path) -> None:
    earlier = Steps(AnchoredStream(DataLoader(tokenized(tmp_path / "log"), 2)), count=8, seed=0, what="")
    expected = [batch["input"].tolist() for step in range(1, 18) for batch in earlier.read(step)]
    for step in (1, 5, 15):
        source = make_source(DataLoader(tokenized(tmp_path / "log"), 2), microbatch_size=2, microbatches=8, seed=0)
        source.position.load_state(step, stored(earlier.state(step)))
        source.position.catch_up()
        assert not source.position.differs(step)
        assert microbatches_of(source, step + 2, range(8)) == expected[8 * step + 8 : 8 * step + 16]


def test_a_trainer_opens_the_streams_own_state() -> None:
    data = packed(tables())
    epoch = list(data)
    list(islice(data, 9))
    state = data.state_dict()
    data.load_state_dict(state)
    expected = [*data, *epoch]
    steps = steps_of(packed(tables()))
    steps.load_state(0, {"stream": state, "epoch": 0, "next": []})
    assert [row for step in range(1, 26) for row in steps.read(step)] == expected[:75]


@pytest.mark.long
def test_torchdatas_loader_reports_the_same_state_as_without_protection() -> None:
    kind = pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader
    plain, protected = (kind(packed(tables()), 3, num_workers=2, generator=torch.Generator()) for _ in range(2))
    list(islice(plain, 7))
    batches = Batches(protected)
    for _ in range(7):
        next(batches)
    assert protected.state_dict() == plain.state_dict()
    batches.close()


@pytest.mark.slow("the job imports datasets")
def test_a_stored_anchor_history_and_tensor_subclass_resume_as_the_old_release_continued(
    tmp_path: Path, capfd: Any
) -> None:
    stored_jobs.assert_continues(stored_jobs.PROTECTED / "stream", tmp_path, stored_jobs.STORED / "stream.py")
    assert "the data may differ" not in capfd.readouterr().err, "the anchor was not used"
