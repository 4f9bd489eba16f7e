"""A launch with other data continues each source that remains, as the library's own skip() would."""

import io
import json
import runpy
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader

from holdfast.ckpt.memory import metadata as blob
from holdfast.proto import env
from holdfast.proto.errors import ConfigError
from holdfast.runtime.base.data.anchors import reader
from holdfast.runtime.base.repeat import launch
from holdfast.runtime.protect.data.loader import Batches
from holdfast.runtime.trainer.prefetch import Prefetcher

from support import jobs, stacks
from support.variants import long_except

datasets = pytest.importorskip("datasets")
FIRST_ROWS = {"web": 0, "code": 10_000, "math": 20_000}
BATCH = 4
ALL_ROWS = "all_exhausted_without_replacement"


@pytest.fixture(autouse=True)
def each_restore_is_a_new_launch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(launch, "is_new", lambda: True)
    monkeypatch.setattr(reader, "MARK_EVERY", 3)


def write_files(folder: Path, name: str) -> list[str]:
    """Corpora often have the same file names."""
    (folder / name).mkdir()
    paths = [folder / name / f"train-{part}.jsonl" for part in range(4)]
    for part, path in enumerate(paths):
        path.write_text("".join(json.dumps({"x": FIRST_ROWS[name] + 100 * part + row}) + "\n" for row in range(40)))
    return [*map(str, paths)]


def loaded(files: list[str], folder: Path) -> Any:
    return datasets.load_dataset("json", data_files=files, split="train", streaming=True, cache_dir=str(folder))


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    folder = tmp_path_factory.mktemp("corpora")
    return {name: loaded(write_files(folder, name), folder)._resolve_features() for name in FIRST_ROWS}


READS = io.StringIO()


def rows(firsts: list[int], size: int) -> Iterator[dict[str, int]]:
    yield from ({"x": first + row} for first in firsts for row in range(size))


def counted_rows(firsts: list[int], size: int) -> Iterator[dict[str, int]]:
    for row in rows(firsts, size):
        READS.write(".")
        yield row


def generated(name: str, parts: int = 4, size: int = 40, generator: Any = rows) -> Any:
    arguments = {"firsts": [FIRST_ROWS[name] + 100 * part for part in range(parts)], "size": size}
    features = datasets.Features(x=datasets.Value("int64"))
    return datasets.IterableDataset.from_generator(generator, features, gen_kwargs=arguments)


def shuffled(data: Any, seed: int = 1) -> Any:
    return data.shuffle(seed=seed, buffer_size=7, max_buffer_input_shards=2)


def packed(data: Any) -> Any:
    return data.map(lambda block: {"x": block["x"][::-1]}, batched=True, batch_size=5, features=data.features)


def mixture(sources: dict[str, Any], shares: dict[str, float]) -> Any:
    parts = [sources[name] for name in shares]
    return datasets.interleave_datasets(parts, [*shares.values()], seed=3) if len(parts) > 1 else parts[0]


def stored(state: Any) -> Any:
    return blob.decode(json.loads(json.dumps(blob.encode(state)[0])))


class Script:
    """The data of one launch of a protected loop."""

    def __init__(self, data: Any, state: Any = None, workers: int = 0) -> None:
        self._batches = Batches(DataLoader(data, BATCH, num_workers=workers))
        if state is not None:
            self._batches.load_state_dict(state)
        self.changes = self._batches.changes

    def read(self, steps: int) -> list[int]:
        return [row for _ in range(steps) for row in next(self._batches)["x"].tolist()]

    def state(self) -> Any:
        state = stored(self._batches.state_dict())
        self._batches.close()
        return state


class Pipeline:
    """The data of one launch of a Trainer."""

    def __init__(self, data: Any, state: Any = None) -> None:
        settings = {"microbatch_size": BATCH // 2, "step_microbatches": 2, "seed": 0, "shuffle": False, "state": {}}
        self._data = Prefetcher(SimpleNamespace(data=data, model=object(), **settings), None, 0)
        self._step, metadata = state or (0, None)
        if state is not None:
            self._data.load(self._step, metadata)
            assert self._data.report(self._step) != "lost"
        self.changes = self._data.changes

    def read(self, steps: int) -> list[int]:
        found = []
        for _ in range(steps):
            self._step += 1
            self._data.begin(self._step, None)
            found += [row for part in (0, 1) for row in self._data.source.microbatch(self._step, part)[0]["x"].tolist()]
        self._data.begin(self._step + 1, None)
        return found

    def state(self) -> Any:
        return self._step, stored(self._data.metadata(self._step))


both_apis = pytest.mark.parametrize("api", [Script, Pipeline])
one_api = pytest.mark.parametrize("api", long_except([Script, Pipeline], Script))


def first_rows(data: Any, count: int) -> list[int]:
    return [row["x"] for row in islice(data, count)]


def after(sources: dict[str, Any], used: list[int]) -> dict[str, Any]:
    counts = Counter(row // 10_000 * 10_000 for row in used)
    return {name: source.skip(counts[FIRST_ROWS[name]]) for name, source in sources.items()}


PHASES = [
    {"web": 1},
    {"web": 0.75, "code": 0.25},
    {"web": 0.25, "code": 0.75},
    {"math": 0.5, "code": 0, "web": 0.5},
    {"code": 0.5, "web": 0.5},
    {"code": 1},
]
SOURCES: dict[str, Callable[[dict[str, Any], str], Any]] = {
    "files": lambda files, name: files[name],
    "shuffled files": lambda files, name: shuffled(files[name]),
    "packed generator": lambda _, name: packed(shuffled(generated(name))),
}


@both_apis
@pytest.mark.parametrize("kind", long_except(list(SOURCES), "shuffled files"))
def test_each_source_continues_through_changes_and_requeues(api: Any, kind: str, files: Any, capfd: Any) -> None:
    sources = {name: SOURCES[kind](files, name) for name in FIRST_ROWS}
    used: list[int] = []
    state = None
    for shares in PHASES:
        expected = first_rows(mixture(after(sources, used), shares), 5 * BATCH)
        found = []
        for number, steps in enumerate((1, 0, 3, 1)):
            job = api(mixture(sources, shares), state)
            assert bool(job.changes) == (number == 0 and state is not None)
            found += job.read(steps)
            state = job.state()
        assert found == expected, shares
        used += found
    assert "from the start of the epoch" not in capfd.readouterr().err


@one_api
def test_a_packing_map_after_the_mixture_starts_with_a_new_block_on_request(
    api: Any, files: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(env.RESUME_MAP, "data=saved")
    sources = {name: shuffled(source) for name, source in files.items()}
    taken: list[int] = []
    state = None
    for shares in PHASES:
        plain = mixture(after(sources, taken), shares)
        job = api(packed(mixture(sources, shares)), state)
        assert job.read(3) == first_rows(packed(plain), 12)
        state = job.state()
        taken += first_rows(plain, 15)


@one_api
def test_a_shuffle_after_the_mixture_skips_at_most_its_buffer_on_request(
    api: Any, files: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(env.RESUME_MAP, "data=saved")

    def data(web: float) -> Any:
        parts = [files["web"], files["code"]]
        return shuffled(datasets.interleave_datasets(parts, [web, 1 - web], 0, stopping_strategy=ALL_ROWS))

    first = api(data(0.75))
    used = first.read(20)
    used += api(data(0.25), first.state()).read(57)
    assert len(set(used)) == len(used) == 308  # Of 320, before the next epoch.


@one_api
def test_a_change_that_would_skip_rows_is_refused_and_the_old_data_continues(api: Any, files: Any) -> None:
    old, new = mixture(files, PHASES[1]), mixture(files, PHASES[2])
    for reason, before, later in (
        ("shuffle() after the mixture", shuffled(old), shuffled(new)),
        ("a batched map() after the mixture", packed(old), packed(new)),
        ("skip() after the mixture", old.skip(3), new.skip(3)),
        ("a batched map() of web/train-0.jsonl", packed(files["web"]), packed(new)),
    ):
        first = api(before)
        used = first.read(2)
        state = first.state()
        with pytest.raises(ConfigError, match="data=saved") as refusal:
            api(later, state)
        assert reason in str(refusal.value)
        assert used + api(before, state).read(2) == first_rows(before, 4 * BATCH)


def test_a_batch_after_the_mixture_holds_no_rows(files: Any) -> None:
    first = Batches(mixture(files, PHASES[1]).batch(3))
    used = next(first)["x"] + next(first)["x"]
    second = Batches(mixture(files, PHASES[2]).batch(3))
    second.load_state_dict(stored(first.state_dict()))
    assert next(second)["x"] == first_rows(mixture(after(files, used), PHASES[2]), 3)


def test_a_source_continues_its_second_pass_and_after_a_concatenation() -> None:
    short, code = generated("web", 2, 5), generated("code")
    first = Script(datasets.interleave_datasets([short, code], stopping_strategy="all_exhausted"))
    first.read(7)
    second = Script(datasets.concatenate_datasets([short, generated("math", 1, 2), code]), first.state())
    assert second.read(3) == [4, *range(100, 105), 20_000, 20_001, *range(10_014, 10_018)]
    assert Script(code, second.state()).read(1) == [*range(10_018, 10_022)]


def test_each_worker_continues_its_own_files(files: Any) -> None:
    first = Script(mixture(files, PHASES[1]), workers=2)
    used = first.read(9)
    state = first.state()
    for _ in range(2):
        job = Script(mixture(files, PHASES[2]), state, workers=2)
        used += job.read(5)
        state = job.state()
    for start in range(0, 400, 100):
        for name in ("web", "code"):
            of_file = [row - FIRST_ROWS[name] - start for row in used if 0 <= row - FIRST_ROWS[name] - start < 100]
            assert of_file == list(range(len(of_file)))
    with pytest.raises(ConfigError, match="another number of workers"):
        Script(mixture(files, PHASES[1]), state)


@one_api
def test_the_rows_that_a_change_reads_do_not_grow_with_the_past(api: Any) -> None:
    sources = {name: generated(name, 90, 10, counted_rows) for name in ("web", "code")}
    for steps in (5, 200):
        first = api(mixture(sources, PHASES[1]))
        first.read(steps)
        state = first.state()
        READS.seek(0)
        api(mixture(sources, PHASES[2]), state).read(1)
        assert (
            0 < READS.tell() <= 2 * (10 + 3) + 2 * BATCH
        )  # A part of each source's file, the read-ahead, and two steps.


def table(name: str, length: int = 30) -> Any:
    return datasets.Dataset.from_dict({"x": range(FIRST_ROWS[name], FIRST_ROWS[name] + length)})


@both_apis
def test_another_corpus_starts_at_its_beginning(api: Any, files: Any) -> None:
    state = None
    for data in (files["web"], files["code"], table("math"), table("web", 60), table("code").to_iterable_dataset(2)):
        found = []
        for steps in (2, 3):
            job = api(data, state)
            found += job.read(steps)
            state = job.state()
        assert found == first_rows(data, 5 * BATCH)


@both_apis
def test_files_in_another_folder_are_the_same_source(api: Any, files: Any, tmp_path: Path) -> None:
    first = api(files["web"])
    first.read(3)
    second = api(loaded(write_files(tmp_path, "web"), tmp_path), first.state())
    assert (second.changes, second.read(1)) == ((), [12, 13, 14, 15])


@both_apis
def test_a_recovery_never_changes_the_data(api: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    first = api(table("web"))
    first.read(2)
    monkeypatch.setattr(launch, "is_new", lambda: False)
    monkeypatch.setenv(env.RESUME_MAP, "data=none")
    assert api(table("code"), first.state()).changes == ()


def closed_over(name: str) -> Any:
    return datasets.IterableDataset.from_generator(lambda: rows([FIRST_ROWS[name]], 40))


def numbers(length: int) -> Any:
    return [{"x": torch.tensor(row)} for row in range(length)]


REFUSED: dict[str, Callable[[Any, int], Any]] = {
    "has no identity": lambda _, phase: mixture({name: closed_over(name) for name in FIRST_ROWS}, PHASES[phase]),
    "another order": lambda files, phase: mixture({key: shuffled(files[key], phase) for key in files}, PHASES[phase]),
    "divided differently": lambda files, phase: shuffled(mixture(files, PHASES[phase - 1])),
    "data=saved": lambda _, phase: numbers(20 * phase),
}


@both_apis
@pytest.mark.parametrize("reason", REFUSED)
def test_a_source_that_cannot_continue_is_refused_and_the_remedy_starts_over(
    api: Any, reason: str, files: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = api(REFUSED[reason](files, 1))
    first.read(2)
    state = first.state()
    data = REFUSED[reason](files, 2)
    with pytest.raises(ConfigError, match="--resume-map data=none") as refusal:
        api(data, state).read(1)
    assert reason in str(refusal.value)
    monkeypatch.setenv(env.RESUME_MAP, "data=none")
    job = api(data, state)
    found = job.read(2)
    monkeypatch.setattr(launch, "restored_resume_map", lambda: "data=none")
    found += api(data, job.state()).read(2)
    assert found == first_rows(data, 4 * BATCH)


@both_apis
def test_a_longer_dataset_may_keep_its_position(api: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    first = api(numbers(20))
    first.read(2)
    monkeypatch.setenv(env.RESUME_MAP, "data=saved")
    assert api(numbers(40), first.state()).read(1) == [8, 9, 10, 11]


@both_apis
def test_a_table_with_other_values_keeps_its_position(api: Any) -> None:
    first = api(table("web").map(lambda _: {"launch": 1}))
    first.read(2)
    second = api(table("web").map(lambda _: {"launch": 2}), first.state())
    assert (second.changes, second.read(1)) == ((), [8, 9, 10, 11])


@both_apis
def test_a_generator_with_other_arguments_needs_a_declaration(api: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    first = api(generated("web", 1))
    first.read(2)
    state = first.state()
    with pytest.raises(ConfigError, match=r"data=none .* or data=saved"):
        api(generated("web", 1, 80), state)
    monkeypatch.setenv(env.RESUME_MAP, "data=saved")
    assert api(generated("web", 1, 80), state).read(1) == [8, 9, 10, 11]


def test_new_data_does_not_repeat_an_epoch_that_is_complete() -> None:
    first = Script(table("web", 8))
    first.read(2)
    batches = Batches(DataLoader(table("code"), BATCH))
    batches.load_state_dict(first.state())
    assert (next(batches)["x"][0], batches.epoch) == (10_000, 1)


SCRIPT = Path(__file__).parent / "fixtures" / "phases.py"


@pytest.mark.long
@pytest.mark.slow("seven launches")
@pytest.mark.parametrize(("api", "ranks"), [("trainer", 2), ("protect", 1), ("transformers", 2)])
def test_a_job_changes_its_data_through_kills_and_repeated_commands(api: str, ranks: int, tmp_path: Path) -> None:
    script = runpy.run_path(str(SCRIPT))
    sources = {name: script["source"](name) for name in FIRST_ROWS}
    variables = stacks.environment(("datasets", *(["transformers.trainer"] if api == "transformers" else [])))
    expected: list[int] = []

    def launch_to(steps: int, shares: dict[str, float], *options: str) -> jobs.Ended:
        (tmp_path / "events.jsonl").unlink(missing_ok=True)
        options = ("--experiment", "run", *(["--protect"] if api == "transformers" else []), *options)
        pairs = [f"{name}={share}" for name, share in shares.items()]
        return jobs.job(tmp_path, ranks, SCRIPT, api, str(steps), *pairs, options=options, env=variables)

    def check(steps: int, shares: dict[str, float], *options: str, changed_at: list[int]) -> None:
        ended = launch_to(steps, shares, *options)
        assert ended.code == 0, ended.err
        assert "NOT exact" not in ended.err
        assert "the loop's position" not in ended.err
        assert [event["step"] for event in ended.events if event["event"] == "data_changed"] == changed_at
        by_step = dict(map(json.loads, (tmp_path / f"rows-{ranks - 1}.jsonl").read_text().splitlines()))
        stride = ranks if api == "transformers" else 1  # The last replica, or the last stage.
        found = [row for step in sorted(by_step) for row in by_step[step]]
        assert found == expected[stride - 1 : BATCH * steps : stride], ended.err

    expected += first_rows(script["mixture"](sources, PHASES[1]), 4 * BATCH)
    check(4, PHASES[1], changed_at=[])
    shares = {"math": 0.25, "code": 0.5, "web": 0.25}
    counts = Counter(row // 1000 for row in expected)
    rest = {name: source.skip(counts[number]) for number, (name, source) in enumerate(sources.items())}
    expected += first_rows(script["mixture"](rest, shares), 4 * BATCH)
    check(8, shares, *stacks.kills(5, 7, rank=0), changed_at=[4])
    expected += first_rows(script["mixture"](sources, shares), 4 * BATCH)
    check(10, shares, "--resume-map", "data=none", *stacks.kills(9, rank=0), changed_at=[8])
    check(12, shares, "--resume-map", "data=none", changed_at=[])
    expected += range(3000, 3100)
    check(15, {"table": 1}, *stacks.kills(14, rank=0), changed_at=[12])
    expected[BATCH * 15 :] = first_rows(sources["web"], BATCH)
    check(16, {"web": 1}, changed_at=[15])
    variables["SHUFFLE_SEED"] = "1"
    refused = launch_to(17, PHASES[1])
    assert (refused.code, len(refused.errors)) == (2, 1), refused.err
    assert "another order, seed or format" in refused.errors[0]
