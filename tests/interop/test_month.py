"""A month of pre-training, with a preemption after each change, ends like a plain loop that makes the same changes."""

import json
import math
import random
import sys
from collections import Counter, defaultdict
from dataclasses import dataclass
from itertools import chain, islice
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from holdfast.launcher.records.experiment import joined
from holdfast.launcher.records.files import open_run
from holdfast.launcher.records.summary import summarize

from support import jobs, warm

datasets = pytest.importorskip("datasets")
transformers = pytest.importorskip("transformers")

from holdfast.examples import corpus, pretrain  # noqa: E402

pytestmark = pytest.mark.long

SCRIPT = Path(__file__).parent / "fixtures" / "month.py"
SIZES = "--layers 2 --heads 2 --head-size 16 --context 32 --microbatches 2 --microbatch-size 4 --warmup 10"
STEP_ROWS = 8
MILESTONE = 60
NOISE = range(70, 73)
"""The steps of the spike."""


@dataclass(frozen=True)
class Phase:
    """A command of the month. It first trains the step after `start`."""

    start: int
    folder: str
    arguments: str

    def parsed(self, folder):
        return pretrain.parse_arguments([*self.words(folder)])

    def words(self, folder):
        return *SIZES.split(), "--validate-every", "20", "--corpus", str(folder), *self.arguments.split()


SPIKE = Phase(0, "base", "--mix code=3 docs=1 --steps 100")
AFTER_ROLLBACK = (
    Phase(MILESTONE, "base", SPIKE.arguments),
    Phase(100, "low", "--mix code=3 docs=1 --steps 140 --lr 1e-3"),
    Phase(140, "low", "--mix code=1 docs=3 --steps 180 --lr 1e-3"),
    Phase(180, "low", "--mix manual --steps 220 --lr 1e-3"),
    Phase(220, "low", "--mix manual --steps 260 --lr 1e-3 --decay 30"),
)


def rows_of_sources(folder):
    """The first rows of each source, read without Holdfast."""
    files = {source.name: pretrain.training_files(source) for source in folder.iterdir()}
    streams = {name: pretrain.rows_of(own, transformers.ByT5Tokenizer(), 32, seed=0) for name, own in files.items()}
    return {name: [row["input_ids"] for row in islice(stream, 1100)] for name, stream in streams.items()}


def plain_steps(folder):
    """Each step's arguments, and its rows with their sources. A new mixture continues each source."""
    rows, used, mix, steps = rows_of_sources(folder), Counter(), None, []
    for phase in AFTER_ROLLBACK:
        arguments = phase.parsed(folder)
        if mix != arguments.mix:
            mix = arguments.mix
            names = [datasets.Dataset.from_dict({"name": [name] * 2000}).to_iterable_dataset() for name, _ in mix]
            shares = [weight / sum(dict(mix).values()) for _, weight in mix]
            choices = iter(datasets.interleave_datasets(names, shares, seed=0))
        while len(steps) < arguments.steps:
            batch = []
            for name in (choice["name"] for choice in islice(choices, STEP_ROWS)):
                batch.append((name, rows[name][used[name]]))
                used[name] += 1
            steps.append((arguments, batch))
    return steps


def clip_in_float64(parameters, limit):
    """As a Trainer does. bfloat16 would turn another last bit of the norm into a visible difference."""
    gradients = [parameter.grad for parameter in parameters]
    norm = math.sqrt(math.fsum(float(gradient.norm()) ** 2 for gradient in gradients))
    if norm > limit:
        torch._foreach_mul_(gradients, limit / (norm + 1e-6))


def plain_weights(steps, clip):
    model = pretrain.make_model(steps[0][0], transformers.ByT5Tokenizer())
    optimizer = torch.optim.AdamW(model.parameters(), betas=(0.9, 0.95))
    for number, (arguments, rows) in enumerate(steps, 1):
        if number in NOISE:
            continue
        shape = {"warmup": arguments.warmup, "decay": arguments.decay, "steps": arguments.steps}
        optimizer.param_groups[0]["lr"] = arguments.lr * pretrain.rate_factor(number - 1, **shape)
        for ids in torch.tensor([row for _, row in rows]).chunk(2):
            with torch.autocast("cpu", torch.bfloat16):
                loss = model(input_ids=ids, labels=ids).loss
            (loss / 2).backward()
        clip(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
    return model.state_dict()


@pytest.fixture(scope="module")
def text(tmp_path_factory):
    """The examples' corpus, with noise of the same length in place of the documents of `code` within NOISE."""
    clean, noisy = tmp_path_factory.mktemp("clean"), tmp_path_factory.mktemp("text")
    sources = {name: [text[:60] for text in texts[:3000] if text.isascii()] for name, texts in corpus.sources().items()}
    for name, documents in sources.items():
        corpus.write(clean / name, documents)
    read = [row for _, rows in plain_steps(clean)[NOISE[0] - 1 : NOISE[-1]] for name, row in rows if name == "code"]
    spoilt = transformers.ByT5Tokenizer().decode([*chain(*read)], clean_up_tokenization_spaces=False).split("</s>")
    chance = random.Random(0)
    noise = {text: "".join(chr(chance.randint(14, 26)) for _ in text) for text in spoilt[1:-1]}
    for name, documents in sources.items():
        corpus.write(noisy / name, [noise.get(text, text) for text in documents])
    return noisy


def holdfast(folder, *words, code=0):
    image = {warm.MODULES: f"{warm.TRANSFORMERS},datasets,holdfast.examples.pretrain"}
    variables = image | {"ROWS": str(folder / "rows"), "HF_HOME": str(folder / "hf"), "HOLDFAST_REPORT": "1"}
    ended = jobs.execute(folder, [sys.executable, "-m", "holdfast.launcher.cli", *words], env=variables)
    assert ended.code == code, (words, ended.out[-2000:], ended.err[-4000:])
    return ended


def month(folder, api, text, *, preempts):
    """Returns the final weights."""

    def launch(phase, code=0):
        options = ["--experiment", phase.folder, *["--resume", "base"] * (phase.folder != "base")]
        options += ["--nproc-per-node", "2", "--standbys", "0", "--preemption-file", "notice"]
        options += ["--checkpoint-keep-every", str(MILESTONE)]
        holdfast(folder, "run", "--standalone", *options, str(SCRIPT), api, *phase.words(text), code=code)

    for phase in (SPIKE, *AFTER_ROLLBACK):
        if phase is AFTER_ROLLBACK[0]:
            holdfast(folder, "ckpt", "rollback", "base", str(MILESTONE), "--skip-steps", f"{NOISE[0]}:{NOISE[-1]}")
        if preempts:
            (folder / "preempt").write_text(str(NOISE[-1] + 5 if phase is SPIKE else phase.start + 5))
            launch(phase, code=75)
            (folder / "notice").unlink()
        launch(phase)
    holdfast(folder, "ckpt", "export", "low", "model")
    return load_file(folder / "model" / "model.safetensors")


def embedded(path):
    """The rows of each step's last passes."""
    rows = defaultdict(list)
    for step, microbatch in map(json.loads, path.read_text().splitlines()):
        rows[step] += microbatch
    return rows


@pytest.mark.slow("twelve launches, and six more without preemptions")
@pytest.mark.parametrize("api", ["recipe", "transformers"])
def test_a_month_with_preemptions_has_the_samples_and_weights_of_a_plain_loop(tmp_path, text, api):
    weights = month(tmp_path, api, text, preempts=True)
    steps = plain_steps(text)
    ranks = [embedded(tmp_path / f"rows-{rank}") for rank in range(1 if api == "recipe" else 2)]
    for number, (_, rows) in enumerate(steps, 1):
        found = [row for rank in ranks for row in rank[number][-STEP_ROWS // len(ranks) :]]
        assert found == [row for _, row in rows], f"step {number}"
    clip = clip_in_float64 if api == "recipe" else torch.nn.utils.clip_grad_norm_
    torch.testing.assert_close(weights, dict(plain_weights(steps, clip)), rtol=0, atol=0)

    model = joined(open_run(str(tmp_path / "low")), 0)
    summary = summarize(model, 0)
    assert (summary.exact, summary.step, len(summary.launches)) == (True, 260, 8)
    turns = {(turn["kind"], turn["step"]) for turn in summary.story}
    planned = {("rollback", MILESTONE), ("skip", NOISE[0] - 1), ("branch", 100), ("data", 140), ("data", 180)}
    assert turns == planned | {("settings", phase.start) for phase in AFTER_ROLLBACK[1:]}
    curves = model.lineage.steps.scalar_curves()
    assert [curve["position"][-1] for curve in curves.values()] == [260] * 5
    if api == "recipe":
        (unbroken := tmp_path / "unbroken").mkdir()
        torch.testing.assert_close(weights, month(unbroken, api, text, preempts=False), rtol=0, atol=0)
        holdfast(tmp_path, "ckpt", "diff", "low", "unbroken/low")
