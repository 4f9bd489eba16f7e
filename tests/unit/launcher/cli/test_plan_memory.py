"""`holdfast plan MODEL` predicts what the runtime allocates."""

import itertools
import json
from dataclasses import asdict, replace

import pytest
import torch

from holdfast.launcher.cli import main
from holdfast.launcher.cli.model_shape import read_shape, shape_of
from holdfast.proto.planning.default_split import Loads, lengths
from holdfast.proto.planning.memory import Layout, ModelShape, Part, Training, footprints, layouts, split_of, work_of
from holdfast.proto.planning.overhead import overhead
from holdfast.proto.planning.planner import grid_plan
from holdfast.runtime.trainer.parallel.grad_buckets import Bucket
from holdfast.runtime.trainer.pipeline.schedule import make_schedule

from support.threaded_job import ThreadedJob

SIZES = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 3, "vocab_size": 512, "use_cache": False}
LLAMA = SIZES | {"model_type": "llama", "num_attention_heads": 4, "num_key_value_heads": 2, "tie_word_embeddings": True}
MOE = LLAMA | {"model_type": "qwen3_moe", "num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 32}


@pytest.mark.slow("imports transformers")
@pytest.mark.parametrize(
    ("settings", "layout", "mixed"),
    [
        (LLAMA, Layout(2, 1, 2, 1), True),
        (LLAMA, Layout(1, 4, 1, 0), False),  # Four slices do not divide the key-value heads.
        (MOE, Layout(1, 2, 2, 3), False),
        (MOE, Layout(1, 1, 4, 2, expert_slices=4), True),
    ],
)
def test_the_estimated_state_is_that_of_an_engine(settings, layout, mixed):
    from transformers import AutoConfig, AutoModelForCausalLM

    def nbytes(entries):
        return pytest.approx(sum(entry.tensor.nbytes for entry in entries if not entry.shared), rel=0.01)

    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(**settings))
    size = 2 if mixed else 4
    stages = [*footprints(shape_of(model), Training(8, size, size, mixed), layout)]
    data = [{"input_ids": words, "labels": words} for words in torch.arange(32).view(4, 8)]
    arguments = asdict(layout) | ({"dtype": torch.bfloat16, "master_weights": True} if mixed else {})
    job = ThreadedJob(
        4, "exact", model=model, data=data, optimizer=torch.optim.AdamW, microbatches=4, microbatch_size=1, **arguments
    )
    job.train(1)
    planned = work_of(shape_of(model), Training(8, size, size, mixed), layout)
    if not layout.expert_slices:  # A token's work is that of a microbatch of eight. The plan also counts the norms.
        assert job.engines[0].model.loads.work == pytest.approx([8 * work for work in planned], rel=0.05)
    for stage, estimate in enumerate(stages):  # Shards of such small weights are uneven, so compare their sum.
        states = [one.state for one in job.engines if one.rank // layout.tensor_parallel % layout.stages == stage]
        assert estimate.state * len(states) == nbytes(one for state in states for one in state.entries(gathered=True))
        assert estimate.snapshots / 2 * len(states) == nbytes(one for state in states for one in state.entries())


@pytest.mark.parametrize("accumulate", [1, 2])
def test_the_estimated_gradients_are_the_buffers_of_a_bucket(accumulate):
    model, bucket = ModelShape([[Part(16)]], 0, 1, 1), Bucket([torch.ones(16)])
    for leaf in range(17):
        for left in reversed(range(accumulate)):
            bucket.add(leaf, [torch.ones(16)], completes=not left)
        training = Training(1, 4, 4, microbatches=(leaf + 1) * accumulate, accumulate=accumulate)
        (estimate,) = footprints(model, training, Layout(1, 1, 1, 0))
        assert estimate.gradients == sum(one.flat.nbytes for one in (*bucket.nodes.values(), *bucket._free))


@pytest.mark.slow("imports transformers")
def test_llama_7b_fits_on_four_devices_unless_it_is_replicated(tmp_path, capsys):
    (tmp_path / "config.json").write_text('{"model_type": "llama"}')
    command = ["plan", str(tmp_path), "--ranks", "4", "--device-memory", "80GiB", "--accumulate", "8"]
    assert main([*command, "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["parameters"] == 6_738_415_616
    fits = {(row["stages"], row["tensor_parallel"], row["zero"]): row["fits"] for row in found["layouts"]}
    assert (fits[1, 1, 0], fits[1, 1, 3], fits[2, 2, 0]) == (False, True, True)
    assert {zero for stages, _, zero in fits if stages > 1} == {0, 1}
    slowdowns = [row["slowdown"] if row["fits"] else float("inf") for row in found["layouts"]]
    assert slowdowns == sorted(slowdowns)
    assert main(command) == 0
    assert "rough estimate" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("config.json --ranks 2", "needs --ranks and --device-memory"),
        ("config.json --ranks 2 --device-memory 1GB", 'no "model_type"'),
        ("missing.json --ranks 2 --device-memory 1GB", "missing.json"),
        ("config.json --lost 1", "--lost has no effect"),
        ("--layers 4 --ranks 2 --tokens 8", "--tokens has no effect"),
    ],
)
def test_bad_input_gets_one_error(arguments, message, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "config.json").write_text("{}")
    assert main(["plan", *arguments.split()]) == 2
    assert message in capsys.readouterr().err


def test_deep_pipelines_and_slices_across_hosts_are_slow():
    model = ModelShape([[Part(0)], *[[Part(1 << 29, width=64)]] * 64], 0, 8192, 1)

    def cost(*layout):
        return overhead(model, Training(4096, 2, 2), Layout(*layout), 8)

    deep = grid_plan(layers=64, stages=64, replicas=1, microbatches=8, schedule="zero_bubble")
    assert cost(64, 1, 1, 0).bubble == pytest.approx(1 - 3 * 8 / make_schedule(deep).makespan)
    assert cost(1, 8, 8, 1).slowdown < cost(64, 1, 1, 0).slowdown < cost(1, 16, 4, 1).slowdown
    assert cost(1, 1, 8, 3).network_bytes == 0
    # In each round, half of the model leaves a host once as gradients and twice as weights.
    assert 8 * cost(1, 1, 16, 3).network_bytes == 8 * 3 * (64 << 29)


def test_expert_slices_send_tokens_instead_of_weights():
    weights = 128 * 3 * 4096 * 1536
    model = ModelShape([[Part(0)], [Part(weights, width=128, choices=8)]], 0, 4096, 1)
    training = Training(4096, 2, 2, microbatches=16)
    routed = [layout for layout in layouts(model, training, 16) if layout.expert_slices]
    assert routed == [Layout(1, 1, 16, 2, 16), Layout(1, 1, 16, 3, 16)]
    sent = [overhead(model, training, layout, 1).network_bytes for layout in (routed[1], Layout(1, 1, 16, 3))]
    assert sent == [4 * 4096 * 8 * 4096 * 2 * 15 / 16, 3 * weights * 2 * 15 / 16]


def test_a_key_that_the_model_ignores_is_named(tmp_path, capsys):
    used = {"model_type": "qwen2", "head_dim": 32, "rope_theta": 1e4, "torch_dtype": "bfloat16"}
    (tmp_path / "config.json").write_text(json.dumps(LLAMA | used | {"max_position_embedding": 9}))
    read_shape(str(tmp_path))
    assert capsys.readouterr().err.endswith("ignores: max_position_embedding (did you mean max_position_embeddings?)\n")


def large_model(name):
    """The blocks and the head of Llama-3 70B or Qwen3-30B-A3B, with their state and width of attention."""
    if name == "llama":
        block = [Part(150_994_944, width=8, attention=8192), Part(704_643_072, width=8)]
        return ModelShape([[Part(1_050_673_152)], *[block] * 80, [Part(1_050_673_152)]], 0, 8192, 128256)
    block = [Part(18_874_368, width=4, attention=4096), Part(603_979_776, width=128, choices=8)]
    return ModelShape([[Part(311_164_928)], *[block] * 48, [Part(311_164_928)]], 0, 2048, 151936)


@pytest.mark.parametrize(("name", "stages", "degree"), [("llama", 8, 8), ("qwen", 8, 1)])
def test_the_default_split_is_within_five_percent_of_the_best_by_the_scheduler(name, stages, degree):
    model = large_model(name)
    training = Training(4096, 2, 2, microbatches=4 * stages)
    layout = Layout(stages, degree, 1, 0)
    work = work_of(model, training, layout)

    def step(split):
        plan = grid_plan(layers=len(work), stages=stages, replicas=1, microbatches=4 * stages, split=split)
        return make_schedule(replace(plan, schedule="zero_bubble"), layer_costs=work).makespan

    def candidates():  # The blocks are equal, so the best split has stages of equal length between its ends.
        for first, last in itertools.product(range(len(work) // stages - 1, len(work) // stages + 4), range(1, 23)):
            length, longer = divmod(len(work) - first - last, stages - 2)
            if last <= first and abs(length - first) <= 2:
                yield [first, *[length + 1] * longer, *[length] * (stages - 2 - longer), last]

    default = step(lengths(split_of(model, training, layout)))
    assert default <= 1.05 * min(map(step, candidates()))
    bubble = overhead(model, training, layout, 8).bubble
    assert bubble == pytest.approx(1 - 4 * 3 * sum(work) / default, abs=0.03)


def test_memory_limits_the_default_split():
    work = [0, 1, 1, 1, 1, 1, 1, 6]
    assert lengths(Loads(work, [1 << 20] * 8).split(2)) == [7, 1]
    assert lengths(Loads(work, [1 << 30] * 8).split(2)) == [5, 3]


def test_interleaving_recomputation_and_a_chunked_loss_change_the_estimate():
    model = large_model("llama")
    layout = Layout(4, 1, 1, 0)

    def estimate(**options):
        training = Training(4096, 2, 2, **options)
        return overhead(model, training, layout, 8)

    plain, interleaved, recomputed = (
        estimate(**options) for options in ({}, {"interleave": 4}, {"checkpoint_activations": True})
    )
    runs = split_of(model, Training(4096, 2, 2, interleave=4), layout)
    work = work_of(model, Training(4096, 2, 2), layout)
    plan = grid_plan(layers=82, stages=4, replicas=1, microbatches=8, interleave=4, split=lengths(runs))
    plan = replace(plan, schedule="zero_bubble")
    assert interleaved.bubble == pytest.approx(
        1 - 2 * 3 * sum(work) / make_schedule(plan, layer_costs=work).makespan, abs=0.04
    )
    assert interleaved.bubble < plain.bubble / 1.5
    assert recomputed.slowdown == pytest.approx(plain.slowdown * 4 / 3, rel=0.03)
    head = ModelShape([[Part(0)], [Part(8)]], 0, 1, 1000)
    (whole,) = footprints(head, Training(4096, 2, 2), Layout(1, 1, 1, 0))
    (chunked,) = footprints(head, Training(4096, 2, 2, logit_tokens=256), Layout(1, 1, 1, 0))
    assert whole.temporary - chunked.temporary == (4096 - 256) * 1000 * 14


def test_the_traffic_is_not_that_of_a_busy_stage_with_few_weights():
    model = ModelShape([[Part(0)], [Part(1 << 30, width=128, choices=1)], [Part(1 << 24)]], 0, 1, 1)
    assert overhead(model, Training(1, 2, 2), Layout(3, 1, 2, 0), 1).network_bytes == pytest.approx(2 << 30, rel=1e-3)
