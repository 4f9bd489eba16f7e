"""Sources of microbatches: a dataset is a pure function of (step, microbatch), a stream has a position."""

import contextlib
import multiprocessing
import random
import signal
import subprocess
import time
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    WeightedRandomSampler,
    get_worker_info,
)
from torch.utils.data._utils import signal_handling

from holdfast.proto.errors import ConfigError
from holdfast.proto.lease import MAY_EXIT, MUST_WAIT, PAGE_BYTES, LeasePage, Word
from holdfast.proto.linux import ProcessHandle
from holdfast.runtime import Trainer
from holdfast.runtime.base.rank import shutdown as stopping
from holdfast.runtime.trainer.data_source import DataSource, make_source


class Numbers:
    """Sample i is the number i, twice."""

    def __init__(self, length: int) -> None:
        self.length = length

    def __len__(self) -> int:
        return self.length

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        return torch.tensor(index), torch.tensor(-index)


class Dice(Numbers):
    """Draws from every global generator."""

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        drawn = torch.tensor([random.random(), np.random.random(), torch.rand(()).item()])
        return drawn, drawn


class Counting:
    """Counts up from its position, which is the number of microbatches read in an epoch of `length`."""

    def __init__(self, length: int) -> None:
        self.length = length
        self.position = 0

    def __iter__(self) -> Iterator[tuple[int, int]]:
        while True:
            self.position += 1
            yield self.position, -self.position
            if self.position % self.length == 0:
                return

    def state_dict(self) -> dict[str, Any]:
        return {"position": self.position}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.position = state["position"]


def read(source: Any, step: int, microbatches: int) -> list[Any]:
    source.begin(step)
    return [source.microbatch(step, m)[0] for m in range(microbatches)]


def test_microbatch_m_of_step_s_holds_the_samples_in_the_order_of_the_job() -> None:
    source = make_source(Numbers(100), microbatch_size=2, microbatches=3, seed=0, shuffle=False)
    assert source.microbatch(1, 0)[0].tolist() == [0, 1]
    assert source.microbatch(1, 2)[0].tolist() == [4, 5]
    assert source.microbatch(2, 0)[0].tolist() == [6, 7]
    assert source.microbatch(2, 0)[1].tolist() == [-6, -7]


def test_each_epoch_of_a_shuffled_dataset_has_every_sample_once_and_wraps_inside_a_microbatch() -> None:
    source = make_source(Numbers(5), microbatch_size=2, microbatches=5, seed=7)
    seen = torch.cat(read(source, 1, 5)).tolist()  # 10 samples, 2 epochs: the third microbatch has both
    assert sorted(seen[:5]) == sorted(seen[5:]) == [0, 1, 2, 3, 4]
    assert seen[:5] != seen[5:]


def test_a_dataset_smaller_than_a_microbatch_repeats() -> None:
    source = make_source(Numbers(1), microbatch_size=3, microbatches=1, seed=0)
    assert source.microbatch(4, 0)[0].tolist() == [0, 0, 0]


def test_a_shuffled_dataset_needs_no_history() -> None:
    """A replacement rank that starts at step 9 gets the same data as a survivor that read all steps."""
    survivor = make_source(Numbers(13), microbatch_size=2, microbatches=3, seed=5)
    for step in range(1, 9):
        read(survivor, step, 3)
    replacement = make_source(Numbers(13), microbatch_size=2, microbatches=3, seed=5)
    assert torch.equal(torch.stack(read(survivor, 9, 3)), torch.stack(read(replacement, 9, 3)))
    other = make_source(Numbers(13), microbatch_size=2, microbatches=3, seed=6)
    assert not torch.equal(torch.stack(read(replacement, 9, 3)), torch.stack(read(other, 9, 3)))


def test_random_augmentation_is_the_same_on_every_rank_and_leaves_the_generators_alone() -> None:
    first = make_source(Dice(8), microbatch_size=2, microbatches=2, seed=1)
    random.seed(1)
    np.random.seed(1)
    torch.manual_seed(1)
    mine = first.microbatch(3, 1)[0]
    after = (random.random(), np.random.random(), torch.rand(()).item())
    random.seed(1)
    np.random.seed(1)
    torch.manual_seed(1)
    assert after == (random.random(), np.random.random(), torch.rand(()).item())
    last = make_source(Dice(8), microbatch_size=2, microbatches=2, seed=1)
    assert torch.equal(last.microbatch(3, 1)[0], mine)
    assert not torch.equal(last.microbatch(3, 0)[0], mine)
    assert not torch.equal(last.microbatch(4, 1)[0], mine)


def test_a_step_can_span_two_epochs_of_a_stream() -> None:
    source = make_source(Counting(3), microbatch_size=1, microbatches=2, seed=0)
    assert [read(source, step, 2) for step in (1, 2, 3)] == [[1, 2], [3, 4], [5, 6]]


def test_a_stream_put_back_to_the_position_before_a_step_reads_that_step_again() -> None:
    source = make_source(Counting(3), microbatch_size=1, microbatches=2, seed=0)
    read(source, 1, 2)
    before = source.position.state(1)
    assert read(source, 2, 2) == [3, 4]
    other = make_source(Counting(3), microbatch_size=1, microbatches=2, seed=0)
    other.position.load_state(1, before)
    assert read(other, 2, 2) == [3, 4]


class Buffered(Counting):
    """A shuffle buffer whose state_dict() omits its content."""

    def __iter__(self) -> Iterator[tuple[int, int]]:
        buffer: list[int] = []
        while True:
            while len(buffer) < 16:
                self.position += 1
                buffer.append(self.position)
            yield (taken := buffer.pop(random.randrange(16))), taken


def loaded(data: Any, count: int = 3, **given: Any) -> DataSource:
    return make_source(data, microbatch_size=2, microbatches=count, seed=3, **given)


def test_a_stream_draws_from_the_jobs_generators_whatever_the_script_seeded() -> None:
    found = []
    for rank in range(2):
        random.seed(rank)
        source = loaded(Buffered(9))
        drawn = random.getstate()
        found.append([read(source, step, 3) for step in (1, 2)])
        assert random.getstate() == drawn
    assert found[0] == found[1]


def test_a_survivor_rereads_a_step_and_a_replacement_detects_different_data() -> None:
    """The position after step 2 does not include the content of a shuffle buffer."""
    survivor = loaded(Buffered(9))
    steps = {step: read(survivor, step, 3) for step in (1, 2, 3)}
    saved = survivor.position.state(2)
    survivor.position.load_state(2, saved)
    survivor.resume()
    assert not survivor.position.differs(2)
    assert read(survivor, 3, 3) == steps[3]
    replacement = loaded(Buffered(9))
    replacement.position.load_state(2, saved)
    assert replacement.position.differs(2)
    # All ranks resume from the position alone, so the data changes but is the same on every rank.
    for source in (survivor, replacement):
        source.position.reload(2)
    assert [read(survivor, step, 3) for step in (3, 4)] == [read(replacement, step, 3) for step in (3, 4)]
    complete = loaded(Counting(4))
    read(complete, 3, 3)
    other = loaded(Counting(4))
    other.position.load_state(2, complete.position.state(2))
    assert not other.position.differs(2)


def test_in_place_changes_to_an_input_do_not_affect_a_recomputed_step() -> None:
    class Ones(Counting):
        def __iter__(self) -> Iterator[Any]:
            while True:
                yield torch.ones(1), torch.ones(1)

    source = loaded(Ones(1))
    source.begin(1)
    source.microbatch(1, 0)[0].zero_()
    assert source.microbatch(1, 0)[0] == 1


def test_a_dataloader_gives_the_order_and_augmentation_of_the_job_with_any_number_of_workers() -> None:
    def collate(samples: list[Any]) -> tuple[torch.Tensor, torch.Tensor]:
        return torch.stack([x for x, _ in samples]) + torch.rand(1), torch.stack([y for _, y in samples])

    def begin(worker: int) -> None:
        info: Any = get_worker_info()
        assert type(info.dataset) is Dice, "what people's own functions rely on"

    def made(workers: int, **given: Any) -> DataSource:
        options: dict[str, Any] = {"collate_fn": collate, "num_workers": workers, "worker_init_fn": begin}
        return loaded(DataLoader(Dice(7), 5, shuffle=True, **options), **given)

    alone, ahead = made(0), made(2, wanted={0: 1, 2: 1})
    for step in (1, 2, 3, 3, 2, 6):  # forward, repeated, backward, and a jump
        expected = read(alone, step, 3)
        ahead.resume() if step != 2 else None
        ahead.begin(step)
        assert [torch.equal(ahead.microbatch(step, m)[0], expected[m]) for m in (0, 2)] == [True, True]
        assert ahead.digests(step).items() <= alone.digests(step).items()
    ahead.close()
    plain = loaded(Numbers(7))
    assert [read(plain, 1, 3)[m].tolist() for m in range(3)] == [
        x.tolist() for x in read(loaded(DataLoader(Numbers(7), 5, shuffle=True)), 1, 3)
    ]


@pytest.mark.parametrize("stopped", [MUST_WAIT, MAY_EXIT, 0])
def test_a_signal_to_the_job_stops_the_data_workers_but_not_the_rank(
    stopped: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(signal_handling, "_SIGCHLD_handler_set", False)
    monkeypatch.setattr(stopping, "ALONE_S", 0.05)
    before, others = signal.getsignal(signal.SIGCHLD), set(multiprocessing.active_children())
    page = LeasePage(memoryview(bytearray(PAGE_BYTES)))
    page.set(Word.STOP_REQUEST, stopped)
    stopping.Stopping(page).excuse_workers(["SIGTERM"])
    source = loaded(DataLoader(Numbers(7), num_workers=1))
    (worker,) = set(multiprocessing.active_children()) - others
    assert worker.pid is not None
    read(source, 1, 1)  # Now the worker runs, with torch's signal handlers.
    ended = ProcessHandle(worker.pid)  # its first thread is a zombie before the process has ended
    # The signal must not come from the worker's parent, which torch's workers treat specially.
    told = subprocess.Popen(["sh", "-c", f"read go; kill -TERM {worker.pid}"], stdin=subprocess.PIPE)
    assert told.stdin is not None
    try:
        with contextlib.nullcontext() if stopped else pytest.raises(RuntimeError, match="killed by signal: Terminated"):
            told.stdin.close()  # the error may be raised at any line from here on
            assert ended.exited(60.0)
            time.sleep(0.05)
    finally:
        signal.signal(signal.SIGCHLD, before)
        ended.close()
        told.wait()
        source.close()


def test_no_process_that_loads_data_outlives_the_training() -> None:
    others = set(multiprocessing.active_children())
    data = DataLoader([(torch.ones(2), torch.ones(2))] * 4, num_workers=1)  # type: ignore[arg-type]
    trainer = Trainer(
        layers=[torch.nn.Linear(2, 2)],
        loss=torch.nn.functional.mse_loss,
        optimizer=lambda parameters: torch.optim.SGD(parameters, 0.1),
        data=data,
        validation=data,
        validate_every=1,
        microbatch_size=2,
        microbatches=1,
    )
    for step in trainer.steps(until=1):
        step.run()
    assert set(multiprocessing.active_children()) == others


def test_replicas_with_different_file_orders_are_detected_in_the_first_step() -> None:
    """Replicas read different microbatches, but both read the first one."""
    listed = [(torch.tensor(i), 0) for i in range(12)]
    found = []
    for data, mine in ((listed, 1), (listed, 2), (listed[::-1], 2)):
        source = loaded(data, wanted={mine: 2})
        source.begin(1)
        found.append(source.digests(1)[0])
        source.begin(2)
        assert source.digests(2) == {}
    assert found[0] == found[1] != found[2]


@pytest.mark.parametrize("kind", ["weighted", "batches", "whole", "random"])
def test_a_samplers_order_follows_the_jobs_seed_and_resumes_mid_epoch(kind: str) -> None:
    def made(seed: int) -> DataSource:
        torch.manual_seed(seed)
        own = torch.Generator().manual_seed(seed)
        weighted = WeightedRandomSampler([1.0, 2.0, 3.0, 4.0, 5.0], 7, generator=own)
        given: dict[str, Any] = {
            "weighted": {"sampler": weighted, "batch_size": 3},
            "batches": {"batch_sampler": BatchSampler(weighted, 2, drop_last=True)},
            "whole": {"sampler": BatchSampler(weighted, 2, drop_last=True), "batch_size": None},
            "random": {"sampler": Shuffling()},
        }[kind]
        data = Whole(5) if kind == "whole" else Numbers(5)
        return loaded(DataLoader(data, **given))

    survivor = made(1)
    steps = {step: torch.stack(read(survivor, step, 3)) for step in range(1, 8)}
    assert not torch.equal(steps[1], steps[2])
    replacement = made(2)
    replacement.position.load_state(5, survivor.position.state(5))
    assert not replacement.position.differs(5)
    assert all(torch.equal(torch.stack(read(replacement, step, 3)), steps[step]) for step in (6, 7))


class Whole(Numbers):
    """A dataset that returns complete batches."""

    def __getitem__(self, index: Any) -> tuple[torch.Tensor, torch.Tensor]:
        return torch.tensor(index), -torch.tensor(index)


class Shuffling:
    """A typical custom sampler."""

    def __iter__(self) -> Iterator[int]:
        order = list(range(5))
        random.shuffle(order)
        for index in order:
            yield index if random.random() < 0.5 else 0

    def __len__(self) -> int:
        return 5


def test_a_distributed_samplers_sharding_is_ignored() -> None:
    """The Trainer divides the data itself."""
    shares = [DistributedSampler(Numbers(6), 2, rank) for rank in range(2)]  # type: ignore[arg-type]
    seen = [read(loaded(DataLoader(Numbers(6), 2, sampler=share)), 1, 3) for share in shares]
    assert torch.equal(torch.stack(seen[0]), torch.stack(seen[1]))
    assert sorted(torch.cat(seen[0]).tolist()) == list(range(6))


class Balanced(DistributedSampler[int]):
    """Has a different order from its base class, as sampler wrappers do."""

    def __iter__(self) -> Iterator[int]:
        return iter([3, 3, 1, 3, 3, 1])


def test_a_distributed_sampler_subclass_keeps_its_own_order() -> None:
    data: Any = Numbers(6)
    source = loaded(DataLoader(data, 2, sampler=Balanced(data, 1, 0)))
    assert torch.cat(read(source, 1, 3)).tolist() == [3, 3, 1, 3, 3, 1]


def test_a_dictionary_batch_is_unpacked_by_name() -> None:
    samples = [{"mask": torch.ones(1), "ids": torch.zeros(1), "labels": torch.tensor(7)}] * 4
    source = loaded(DataLoader(samples, 2))  # type: ignore[arg-type]
    mask, ids = source.microbatch(1, 0)[0]
    assert (mask.tolist(), ids.tolist(), source.microbatch(1, 0)[1].tolist()) == ([[1], [1]], [[0], [0]], [7, 7])
    source.names = ("ids", "mask", "cache")
    ids, mask = source.microbatch(1, 1)[0]
    assert (mask.tolist(), ids.tolist()) == ([[1], [1]], [[0], [0]])
    source.names = ("ids",)
    assert source.microbatch(1, 2)[0].tolist() == [[0], [0]]
    source.names = ("ids", "positions", "mask")
    with pytest.raises(ConfigError, match="the first layer's forward takes positions before mask"):
        source.microbatch(2, 0)


NAMELESS: Any = [{"x": 0, "y": 0}] * 4


class Endless(IterableDataset[int]):
    """Has no position."""

    def __iter__(self) -> Iterator[int]:
        return iter(range(9))


@pytest.mark.parametrize(
    ("data", "message"),
    [
        ([], "the dataset is empty"),
        (DataLoader(Endless()), "use torchdata's StatefulDataLoader, which takes the same arguments"),
        (
            DataLoader(NAMELESS),
            "a sample of the dataset is a dictionary of x, y: it must contain exactly one of labels",
        ),
        (DataLoader(Numbers(4), batch_sampler=[]), "the DataLoader's sampler yields no items"),
        (7, "data must be a map-style dataset .* got builtins.int"),
        (iter(()), "data must be a map-style dataset"),
        ([(torch.zeros(1),)] * 4, r"a sample of the dataset must be a pair \(input, target\), got builtins.list of 1"),
        ([torch.zeros(2)] * 4, "a sample of the dataset must be a pair"),
        ([(torch.zeros(n), 0) for n in range(4)], "the samples of the dataset cannot be stacked into a microbatch"),
    ],
)
def test_invalid_data_is_refused_with_one_line(data: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message) as caught:
        make_source(data, microbatch_size=2, microbatches=1, seed=0).microbatch(1, 0)
    assert "\n" not in str(caught.value)


def test_a_stream_that_has_nothing_even_at_the_start_of_an_epoch_is_refused() -> None:
    class Dry(Counting):
        def __iter__(self) -> Iterator[tuple[int, int]]:
            return iter(())

    with pytest.raises(ConfigError, match="the data stream yields no items"):
        make_source(Dry(1), microbatch_size=1, microbatches=1, seed=0).begin(1)
