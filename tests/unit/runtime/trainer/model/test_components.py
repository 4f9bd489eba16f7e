"""A microbatch may skip a component, whichever one is traced. The oracle is a plain loop, and the ranks are threads."""

import copy
from functools import cache

import pytest
import torch
import transformers
from torch import nn
from torch.utils.data import DataLoader

from holdfast.benchmarks.testing.final_state import differences, put_together
from holdfast.proto.errors import ConfigError
from holdfast.runtime.trainer.api import _label

from support import tiny_models, zoo
from support.model_sweep import compare_with_plain
from support.staging import Pipeline, split, staged, unsplit
from support.threaded_job import ThreadedJob
from support.variants import long_except

pytestmark = pytest.mark.job
WIDTH = 64


class Block(nn.Module):
    def __init__(self, inner):
        super().__init__()
        self.up = nn.Linear(WIDTH, inner)
        self.down = nn.Linear(inner, WIDTH)

    def forward(self, hidden):
        self.activity = self.up(hidden).tanh()
        return hidden + self.down(self.activity)


class Tower(nn.Module):
    def __init__(self):
        super().__init__()
        self.entry = nn.Linear(3, WIDTH)
        self.blocks = nn.ModuleList(Block(WIDTH) for _ in range(2))
        self.exit = nn.Linear(WIDTH, WIDTH)

    def forward(self, values):
        hidden = self.entry(values)
        for block in self.blocks:
            hidden = block(hidden)
        return sum(self.exit(part).mean(0) for part in hidden.split(1)) + self.blocks[0].activity.mean()


class Assistant(nn.Module):
    """Two towers, an embedding before them and a projection after them, and a text block that only images use."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.embed = nn.Embedding(32, WIDTH)
        self.image = Tower()
        self.audio = Tower()
        self.project = nn.Linear(WIDTH, WIDTH)
        self.blocks = nn.ModuleList(Block(1024) for _ in range(4))

    def forward(self, words, labels, image=None, audio=None, video=None):
        hidden = self.embed(words)
        given = [(self.image, image), (self.image, video), (self.audio, audio)]
        features = [tower(values) for tower, values in given if values is not None]
        hidden = self.project(hidden)
        for index, block in enumerate(self.blocks):
            if index != 1 or image is not None:
                hidden = block(hidden) + (sum(features) if index == 2 and features else 0)
        logits = nn.functional.linear(hidden, self.embed.weight) / 8
        return nn.functional.cross_entropy(logits.flatten(0, 1), labels.flatten())


def microbatch(fields, seed=0):
    generator = torch.Generator().manual_seed(seed)
    words = torch.randint(32, (2, 5), generator=generator)
    media = {name: torch.randn(1 + seed % 3, 3, generator=generator) for name in fields.split()}
    return {"words": words, "labels": words.flip(1), **media}


LATER = ("image", "", "", "", "audio", "image audio", "image", "audio")
"""The microbatches of the steps after the first, two for each. In the last, each tower has a gradient again."""
LAYOUTS = {
    "three stages": (3, {}),
    "a stage in each tower": (4, {"split": "one layer for each of the first three"}),
    "interleaved": (2, {"interleave": 2, "checkpoint_activations": True}),
    "two replicas of two stages": (4, {"stages": 2, "zero": 1}),
    "ZeRO-2": (2, {"zero": 2}),
    "ZeRO-3": (2, {"zero": 3}),
}


def microbatches(first):
    return [microbatch(fields, seed) for seed, fields in enumerate((*first, *LATER))]


def make_optimizer(parameters):
    return torch.optim.AdamW(parameters, lr=1e-3, weight_decay=0.5, eps=1e-4)


def job_of(ranks, batches, **arguments):
    data = DataLoader(batches, collate_fn=lambda samples: samples[0])
    defaults = {"optimizer": make_optimizer, "microbatch_size": 1, "microbatches": 2, "clip_norm": 0.5}
    return ThreadedJob(ranks, "exact", keep_every=1, model=Assistant(), data=data, **defaults | arguments)


def state_of(job):
    entries = (entry for engine in job.engines for entry in engine.entries())
    return put_together((_label(entry, divided=True), entry.tensor) for entry in entries)


def assert_equals_a_plain_loop(job, batches):
    model = Assistant()
    optimizer = make_optimizer(model.parameters())
    for step in job.losses:
        loss = sum(model(**batch) for batch in batches[2 * step - 2 : 2 * step]) / 2
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
        optimizer.zero_grad()
        assert job.losses[step] == pytest.approx(loss.item(), rel=1e-5)
    for name, weight in job.weights().items():
        torch.testing.assert_close(weight, model.get_parameter(name.partition(".")[2]), rtol=0, atol=1e-6, msg=name)


@cache
def alone(first):
    job = job_of(1, microbatches(first))
    job.train(5)
    return job


FIRST = [("", ""), ("", "image"), ("audio", "audio"), ("image audio", "")]


@pytest.mark.parametrize("first", FIRST, ids=str)
def test_mixed_microbatches_get_the_updates_of_a_plain_loop(first):
    assert_equals_a_plain_loop(alone(first), microbatches(first))


@pytest.mark.parametrize("first", long_except(FIRST, ("", "image")), ids=str)
@pytest.mark.parametrize("layout", LAYOUTS)
def test_mixed_microbatches_keep_one_ranks_bits_through_a_kill(layout, first):
    ranks, arguments = LAYOUTS[layout]
    if "split" in arguments:
        arguments = {"split": [1, 1, 1, alone(first).engines[0].plan.layers - 3]}
    job = job_of(ranks, microbatches(first), **arguments)
    job.train(5, ["rank=1,step=4,at=backward"])
    job.recover()
    job.train(5)
    assert job.losses == alone(first).losses
    assert differences(state_of(job), state_of(alone(first))) == []


def test_the_first_steps_widest_microbatch_decides_the_layers():
    assert [alone(first).engines[0].plan.layers for first in FIRST] == [5, 8, 7, 10]


def test_a_tower_that_runs_twice_needs_all_its_weights_at_once_and_the_error_gives_a_remedy_that_works():
    batches = [microbatch(fields, seed) for seed, fields in enumerate(["image", "", "image video", "video"])]
    job = job_of(1, batches)
    job.train(2)
    assert_equals_a_plain_loop(job, batches)
    with pytest.raises(
        ConfigError, match=r"layer 2 uses image.entry.weight, .* only layer 0 has it; start .* split_at="
    ):
        job_of(2, batches, zero=3).train(2)
    sharded = job_of(2, batches, zero=3, split_at=["blocks"])
    sharded.train(2)
    assert sharded.losses == pytest.approx(job.losses, rel=1e-6)
    staged_job = job_of(3, batches[2:] + batches[:2])
    staged_job.train(2)
    assert_equals_a_plain_loop(staged_job, batches[2:] + batches[:2])


class Tasks(nn.Module):
    """A head for each task, and cross-attention in a list of its own. In training, it drops blocks."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.blocks = nn.ModuleList(Block(8) for _ in range(4))
        self.cross = nn.ModuleDict({name: nn.ModuleList(Block(8) for _ in range(2)) for name in ("image", "audio")})
        self.heads = nn.ModuleDict({name: nn.Linear(WIDTH, 1) for name in "ab"})

    def forward(self, x, task, **media):
        for index, block in enumerate(self.blocks):
            x = x if self.training and index == 1 else block(x)
            for name in media if index % 2 else ():
                x = self.cross[name][index // 2](x)
        return self.heads[task](x).square().mean()


@pytest.mark.parametrize("layout", [{"stages": 3}, {"zero": 3}], ids=str)
def test_heads_cross_attention_and_blocks_that_only_evaluation_calls_find_their_layers(layout):
    kinds = [("a", "image"), ("a", "audio"), ("a", "other"), ("b", "other"), ("b", "audio"), ("a", "image")]
    batches = [
        {"x": PLAIN["x"] + index, "task": task} | ({} if name == "other" else {name: torch.ones(1)})
        for index, (task, name) in enumerate(kinds)
    ]
    data = DataLoader(batches, collate_fn=lambda samples: samples[0])
    arguments = {"optimizer": make_optimizer, "microbatch_size": 1, "microbatches": 3, "validate_every": 2}
    job = ThreadedJob(
        3, "exact", model=Tasks(), data=data, validation=data, validation_microbatches="all", **arguments | layout
    )
    job.train(2)
    model = Tasks()
    optimizer = make_optimizer(model.parameters())
    for step in (1, 2):
        loss = sum(model(**batch) for batch in batches[3 * step - 3 : 3 * step]) / 3
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        assert job.losses[step] == pytest.approx(loss.item(), rel=1e-5)
    validated = sum(model.eval()(**batch).item() for batch in batches) / 6
    assert validation_loss(job) == pytest.approx(validated, rel=1e-5)


def validation_loss(job):
    job._together(lambda rank: job.engines[rank].validation.run(job.groups[rank], 2))
    return job.engines[0].validation.newest[1]


def test_a_stage_sends_only_what_the_models_code_still_refers_to():
    pipeline = Pipeline(Assistant(), microbatch("image"), [0, 5])
    counts = []
    for fields in ("image", ""):
        pipeline.run(microbatch(fields))
        counts.append(len(pipeline.sent[0]))
    # The hidden state and the image's features; then the hidden state and the attribute of the one block so far.
    assert counts == [2, 2]


# ---- transformers -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", long_except(["llava_next", "mistral3", "mllama", "gemma4"], "llava_next", "mllama"))
def test_an_image_text_model_equals_a_plain_loop_on_every_kind_of_microbatch(kind):
    assert compare_with_plain(kind, images=True) == ["full", "padded", "packed", "image", "images"]


@pytest.mark.parametrize("kind", long_except(["qwen3_next", "jamba"], "qwen3_next"))
def test_a_hybrid_model_equals_a_plain_loop_on_every_kind_of_microbatch(kind):
    assert compare_with_plain(kind, images=False) == ["full", "padded", "packed"]


class Wrapper(nn.Module):
    def __init__(self, model):
        super().__init__()
        self.model = model

    def forward(self, input_ids, position_ids, labels):
        return self.model(input_ids=input_ids, position_ids=position_ids, labels=labels)


@pytest.mark.parametrize("wrap", [lambda model: model, Wrapper], ids=["composite", "wrapper"])
def test_packed_documents_do_not_see_each_other_in_a_model_with_nested_configurations(wrap):
    model = tiny_models.tiny("llava", images=True)
    documents = torch.stack([text["input_ids"] for text in zoo.texts(3)])
    packed = dict(transformers.DataCollatorWithFlattening()([{"input_ids": row} for row in documents.tolist()]))
    separate = model(input_ids=documents, labels=documents).loss
    assert not torch.allclose(model(**packed).loss, separate, rtol=1e-6)
    pipeline = Pipeline(wrap(model), packed, [0, 2])
    total, count, _ = pipeline.run(packed)
    torch.testing.assert_close(total / count, separate, rtol=1e-6, atol=0)
    configs = [module.config for module in pipeline.stages[0][0].module.modules() if hasattr(module, "config")]
    assert {config.use_cache for config in configs if hasattr(config, "use_cache")} == {True}


def test_layer_drop_skips_the_same_blocks_in_every_layout():
    config = transformers.OPTConfig(
        vocab_size=zoo.VOCABULARY, hidden_size=16, word_embed_proj_dim=16, ffn_dim=16, num_attention_heads=2
    )
    config.update({"num_hidden_layers": 6, "layerdrop": 0.5})
    model, batch = transformers.OPTForCausalLM(config), tiny_models.text_batches()["padded"]
    whole = staged(model, batch, batch, [0])
    torch.testing.assert_close(staged(model, batch, batch), whole, rtol=0, atol=0)
    ran = {name.split(".")[3] for name in whole[2] if ".layers." in name}
    assert ran != {block.split(".")[3] for block in split(model, batch)[0].trace.calls}


# ---- what the trace would have refused ------------------------------------------------------------------------


class Optional(nn.Module):
    def __init__(self, path):
        super().__init__()
        self.blocks = nn.ModuleList(Block(8) for _ in range(3))
        self.extra = nn.ModuleList(Block(8) for _ in range(2))
        self.register_buffer("seen", torch.zeros(()))
        self.path = path

    def forward(self, x, flag=None):
        x = self.blocks[0](x)
        x = self.blocks[1](x) if flag is None else self.path(self, x)
        return self.blocks[2](x).square().mean()


def written_view(model, x):
    view = x[:, ::2]
    hidden = model.blocks[1](x.clone())
    x.mul_(2)
    return hidden + view.sum()


def written_view_of_the_same_memory(model, x):
    hidden = model.blocks[1](x) * 1
    view = hidden[:1]
    hidden.mul_(2)
    return hidden + view


class Kernel(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return torch.ones_like(x)

    @staticmethod
    def backward(ctx, gradient):
        return gradient


def counting(model, x):
    x = model.blocks[1](x)
    model.seen += 1
    return x


PLAIN = {"x": torch.linspace(-1, 1, 2 * WIDTH).view(2, WIDTH)}
FLAGGED = PLAIN | {"flag": torch.ones(1)}


@pytest.mark.parametrize(
    ("path", "words"),
    [
        (written_view, "modified in place before layer 2 uses an earlier layer's view"),
        (lambda model, x: Kernel.apply(x) + model.blocks[1](x), "layer 2 uses a result of KernelBackward"),
        (counting, "changes the buffer seen, which another layer has"),
        (lambda model, x: model.extra[0](x), "uses blocks.2.up.weight after extra.0.up.weight"),
    ],
    ids=["view", "function", "buffer", "weight"],
)
def test_an_untraced_path_that_stages_would_get_wrong_is_refused(path, words):
    with pytest.raises(ConfigError, match=words):
        staged(Optional(path), PLAIN, FLAGGED)


@pytest.mark.parametrize("cuts", [None, [0]], ids=["every layer", "no cut"])
def test_an_untraced_path_may_write_to_views_within_a_layer(cuts):
    model = Optional(written_view_of_the_same_memory)
    total, _, gradients = staged(copy.deepcopy(model), PLAIN, FLAGGED, cuts)
    torch.testing.assert_close((total, gradients), unsplit(model, FLAGGED))


class Pairs(nn.Module):
    def __init__(self):
        super().__init__()
        self.pairs = nn.ModuleList(nn.ModuleList([Block(8), Block(16)]) for _ in range(3))

    def forward(self, x, flag=None):
        for first, second in self.pairs if flag is not None else self.pairs[::2]:
            x = second(first(x))
        return x.square().mean()


def test_untraced_blocks_of_a_nested_list_run_in_the_layer_before_them():
    model = Pairs()
    total, _, gradients = staged(model, PLAIN, FLAGGED)
    torch.testing.assert_close((total, gradients), unsplit(model, FLAGGED))
