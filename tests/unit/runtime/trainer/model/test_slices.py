"""A sliced model has the unsliced model's gradients and the same bits at every degree, or is refused with a reason."""

import pytest
import torch
from torch import nn
from torch.nn import functional

from holdfast.proto.errors import ConfigError, Fenced
from holdfast.runtime.base.torch_compat import checkpoint_region
from holdfast.runtime.trainer.model.slices import comparison
from holdfast.runtime.trainer.model.slices import model as sliced_model
from holdfast.runtime.trainer.parallel.tensor_group import TensorGroup

from support import zoo
from support.slices import assert_close_to_unsliced, assert_same_bits, decoder, hosted, one_pass, run_group
from support.variants import long_except

pytestmark = pytest.mark.job
PLAN = {"blocks.*.up": "colwise", "blocks.*.down": "rowwise"}
KINDS = ["llama", "qwen3_moe", "lora"]


class Block(nn.Module):
    def __init__(self, body):
        super().__init__()
        self.up, self.down, self.norm = nn.Linear(16, 32), nn.Linear(32, 16), nn.LayerNorm(16)
        self.gain, self.body = nn.Parameter(torch.tensor(0.7)), body
        self.register_buffer("calls", torch.zeros(()))

    def mlp(self, x):
        return self.down(self.up(x).tanh())

    def forward(self, x):
        return self.body(self, x)


class Net(nn.Module):
    def __init__(self, body=Block.mlp, after=lambda block, output: output):
        super().__init__()
        torch.manual_seed(1)
        self.table, self.after = nn.Embedding(zoo.VOCABULARY, 16), after
        self.blocks = nn.ModuleList(Block(body) for _ in range(2))

    def forward(self, input_ids, attention_mask, labels):
        hidden = self.table(input_ids)
        for block in self.blocks:
            hidden = self.after(block, block(hidden))
        return hidden.square().mean()


def assert_right(model, **options):
    found = run_group(model, 2, **options)
    assert_same_bits(found, run_group(model, 1, **options))
    assert_close_to_unsliced(found, model)
    return found


@pytest.mark.parametrize("kind", KINDS)
def test_a_models_own_plan_gives_the_unsliced_gradients_with_four_collectives_for_each_block(kind):
    assert assert_right(decoder(kind, attention_bias=True))["collectives"] == 8


OPTIONS = {
    "float32": {},
    "bfloat16": {"dtype": torch.bfloat16},
    "autocast": {"autocast": torch.bfloat16},
    "autocast and recomputation": {"autocast": torch.bfloat16, "checkpoint_activations": True},
    "validation": {"validation": zoo.texts()},
}


@pytest.mark.parametrize("options", long_except(OPTIONS, "autocast and recomputation"))
@pytest.mark.parametrize("kind", KINDS)
def test_bits_with_dropout_do_not_depend_on_the_degree(kind, options):
    alone, *groups = (run_group(decoder(kind, 0.2), degree, 4, **OPTIONS[options]) for degree in (1, 2, 4))
    assert_same_bits(groups, [alone, alone])
    assert alone["collectives"] >= 4


def test_the_models_own_checkpointing_changes_no_bit():
    expected = run_group(model := decoder("qwen3_moe", 0.2), 1)
    model.gradient_checkpointing_enable({"use_reentrant": False})
    assert_same_bits(run_group(model, 2)["gradients"], expected["gradients"])


@pytest.mark.parametrize(
    "trained", long_except(["", "experts", "mlp.gate", "layers.1.self_attn.k_norm"], "", "experts")
)
@pytest.mark.parametrize("implementation", long_except(["grouped_mm", "eager"], "grouped_mm"))
def test_idle_experts_and_frozen_weights_keep_the_members_in_step(implementation, trained):
    model = decoder("qwen3_moe", num_experts_per_tok=1, experts_implementation=implementation)
    for name, parameter in model.named_parameters():
        parameter.requires_grad_(trained in name)
        if name.endswith("mlp.gate.weight"):
            parameter.data.zero_()  # All tokens then choose the same expert.
    assert_right(model, checkpoint_activations=True)


SLICEABLE = {
    "plain": lambda: Net(),
    "a norm before": lambda: Net(lambda m, x: m.mlp(m.norm(x))),
    "a norm and a gain after": lambda: Net(lambda m, x: m.gain * m.norm(m.mlp(x))),
    "a residual": lambda: Net(lambda m, x: x + m.mlp(m.norm(x))),
    "a residual in place": lambda: Net(lambda m, x: m.mlp(x).add_(x)),
    "a residual and a gain inside": lambda: Net(lambda m, x: x + m.down(m.gain * m.up(x))),
    "an input that is returned": lambda: Net(lambda m, x: (m.mlp(x), x), lambda m, both: sum(both)),
    "an unused output": lambda: Net(lambda m, x: (m.down(wide := m.up(x)), wide), lambda m, both: both[0]),
}


@pytest.mark.parametrize("case", SLICEABLE)
def test_a_users_plan_slices_a_plain_module(case):
    assert_right(SLICEABLE[case](), tensor_plan=PLAN)


def test_a_region_may_call_another_before_its_own_layers():
    model = Net(lambda m, x: x + m.mlp(m.inner(x)))
    for block in model.blocks:
        block.inner = Block(Block.mlp)
    plan = PLAN | {"blocks.*.inner.up": "colwise", "blocks.*.inner.down": "rowwise"}
    alone, pair = (run_group(model, degree, tensor_plan=plan) for degree in (1, 2))
    assert_same_bits(pair["gradients"], alone["gradients"])  # Each local slice repeats the inner region's collective.
    assert_close_to_unsliced(pair, model)


def test_torchs_styles_are_accepted_and_small_parameters_stay_complete():
    from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel

    plan = {"blocks.0.up": ColwiseParallel(), "blocks.0.down": RowwiseParallel()}
    slicings = hosted(Net(), TensorGroup(1, 2, 2), tensor_plan=plan).sliced.slicings
    assert {name: one.dim for name, one in slicings.items()} == {"blocks.0.up.weight": 0, "blocks.0.down.weight": 1}


def test_only_dropout_between_the_layers_has_a_mask_for_each_slice():
    masks = {"before": set(), "between": set(), "after": set()}

    def drop(where, x):
        masks[where].add(str(((x := functional.dropout(x)) == 0).tolist()))
        return x

    model = Net(lambda m, x: drop("after", m.down(drop("between", m.up(drop("before", x))))))
    part = hosted(model, TensorGroup(slices=2), tensor_plan=PLAN)
    for seen in masks.values():
        seen.clear()
    one_pass(part)
    assert [len(seen) / len(model.blocks) for seen in masks.values()] == [1, 2, 1]
    assert_same_bits(*(run_group(model, degree, tensor_plan=PLAN) for degree in (1, 2)))


def changed(change):
    change((model := Net()).blocks)
    return model


UNSLICEABLE = {
    "a norm over all slices": (lambda: Net(lambda m, x: m.down(m.up(x).softmax(-1))), "differs"),
    "that norm in training only": (
        lambda: Net(lambda m, x: m.down(functional.dropout(m.up(x).softmax(-1))) if m.training else m.mlp(x)),
        "differs",
    ),
    "a fixed width": (lambda: Net(lambda m, x: m.down(m.up(x).view(len(x), 10, 32))), "fails on a slice"),
    "a used output": (
        lambda: Net(lambda m, x: (m.down(wide := m.up(x)), wide), lambda m, both: both[0] + both[1].mean()),
        "used elsewhere",
    ),
    "a path around the join": (lambda: Net(lambda m, x: m.down(wide := m.up(x)) + wide.mean()), "used elsewhere"),
    "a path around the fork": (lambda: Net(lambda m, x: x + m.down(m.up(x) * x.mean())), "cannot be summed"),
    "a weight used outside": (lambda: Net(after=lambda m, x: x * m.up.weight.norm()), "used elsewhere"),
    "a gain on both sides": (lambda: Net(lambda m, x: m.gain * m.down(m.gain * m.up(x))), "cannot be summed"),
    "two calls": (lambda: Net(lambda m, x: m.mlp(m.mlp(x))), "rowwise layer once"),
    "a counter": (lambda: Net(lambda m, x: (m.calls.add_(1), m.mlp(x))[1]), "changes one of its"),
    "a modified input": (lambda: Net(lambda m, x: m.mlp(x.mul_(2))), "in place"),
    "a tie": (lambda: changed(lambda blocks: setattr(blocks[1].up, "weight", blocks[0].up.weight)), "tied"),
    "a shared layer": (lambda: changed(lambda blocks: setattr(blocks[1], "up", blocks[0].up)), ""),
    "a hook": (lambda: changed(lambda blocks: blocks[1].up.register_forward_hook(lambda *_: None)), "hook"),
    "one odd block": (
        lambda: changed(lambda blocks: setattr(blocks[1], "body", lambda m, x: m.down(m.up(x).flip(-1)))),
        "blocks.1: the sum",
    ),
}


@pytest.mark.parametrize("case", UNSLICEABLE)
def test_a_users_region_that_would_train_wrongly_is_refused(case):
    build, why = UNSLICEABLE[case]
    with pytest.raises(ConfigError, match=rf"^.*entry 'blocks\.\*\.down'.*{why}.*$"):
        hosted(build(), TensorGroup(1, 2, 2), tensor_plan=PLAN)


@pytest.mark.parametrize(
    ("plan", "slices", "message"),
    [
        (None, 2, "cannot divide Net into 2 .* pass a tensor_plan"),
        (PLAN, 3, "3 slices do not divide"),
        (PLAN | {"blocks.*.gate": "colwise"}, 2, "gate' matches nothing in Net"),
        (PLAN | {"table": "rowwise"}, 2, "'table' cannot be sliced"),
        (PLAN | {"blocks.*.norm": "sequence"}, 2, "norm' is 'sequence'"),
        (PLAN | {"blocks.*.norm": "colwise"}, 2, "LayerNorm is not a plain nn.Linear"),
        ({"blocks.*.up": "colwise"}, 2, "up' cannot be sliced"),
        ({"blocks.*": "experts"}, 2, "num_experts"),
    ],
)
def test_an_unusable_plan_is_refused(plan, slices, message):
    with pytest.raises(ConfigError, match=message):
        hosted(Net(), TensorGroup(slices=slices), tensor_plan=plan)


def test_attention_with_three_key_value_heads_stays_replicated_and_rank_0_logs_it(capsys):
    model = decoder("llama", hidden_size=48, num_attention_heads=6, num_key_value_heads=3)
    assert_close_to_unsliced(run_group(model, 2), model)
    (line,) = (line for line in capsys.readouterr().err.splitlines() if line.startswith("holdfast:"))
    assert "replicated: 2 of model.layers.*.self_attn" in line
    assert "mlp" not in line


def test_attention_that_fills_a_cache_stays_replicated(capsys):
    model = decoder("llama")
    model.register_forward_pre_hook(lambda _, args, named: (args, named | {"use_cache": True}), with_kwargs=True)
    assert_right(model)
    assert "use_cache=False" in capsys.readouterr().err


def test_each_kind_of_region_is_compared_once_without_drawing_from_the_scripts_generator(monkeypatch):
    compared, difference = [], comparison.difference
    monkeypatch.setattr(comparison, "difference", lambda *given: compared.append(given[0].path) or difference(*given))
    model, before = decoder("qwen3_moe"), torch.get_rng_state()
    hosted(model, TensorGroup(slices=2))
    assert compared == ["model.layers.0.self_attn", "model.layers.0.mlp.experts"]
    assert torch.get_rng_state().equal(before)


def test_a_fence_in_any_collective_leaves_the_model_unmodified():
    class Failing(TensorGroup):
        remaining = -1

        def total(self, parts):
            self.remaining -= 1
            if not self.remaining:
                raise Fenced(1, "a rank failed")
            return super().total(parts)

    def contents():
        modules = part.module.model.layers.modules()
        return [{key: id(value) for key, value in (vars(one) | one._parameters).items()} for one in modules]

    part = hosted(decoder("qwen3_moe", 0.2, attention_bias=True), group := Failing(slices=2))
    before, loss = contents(), one_pass(part)
    for collective in range(1, -group.remaining):
        group.remaining = collective
        with pytest.raises(Fenced) as retained:
            one_pass(part, checkpoint_activations=True)
        assert contents() == before
        assert checkpoint_region() is None, retained
    assert one_pass(part).equal(loss)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["llama", "qwen3_moe", "plain"])
def test_compiled_blocks_compute_on_slices(kind, monkeypatch):
    model, plan = (Net(), PLAN) if kind == "plain" else (decoder(kind), None)
    expected, construct = run_group(model, 1, tensor_plan=plan), sliced_model.SlicedModel.__init__

    def compiling(self, parts, *given):  # A copy of a compiled module is not compiled.
        for block in parts.blocks.values():
            block.compile(backend="aot_eager")
        construct(self, parts, *given)

    monkeypatch.setattr(sliced_model.SlicedModel, "__init__", compiling)
    found = run_group(model, 2, tensor_plan=plan)
    assert_same_bits(found, run_group(model, 1, tensor_plan=plan))
    torch.testing.assert_close(found, expected)
