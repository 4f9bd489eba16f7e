"""A model that is split at any layer computes the unsplit model's bits, or is rejected with a specific reason."""

import copy
import random
from dataclasses import dataclass
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import default_collate

from holdfast.proto.errors import ConfigError
from holdfast.runtime.trainer.model.blocks import find_blocks
from holdfast.runtime.trainer.model.components import HEADS_ELEMENTS
from holdfast.runtime.trainer.parameters.placeholders import is_absent

from support import zoo
from support.staging import assert_same_as_plain, plain, split, staged
from support.variants import long_except

pytestmark = pytest.mark.job


def batches(name):
    """A microbatch without padding to trace on, and a padded one of another size to train on."""
    samples = zoo.data(name)
    return default_collate(samples[1:3]), default_collate(samples[3:6])


@pytest.mark.parametrize(
    "name", long_except([name for name in zoo.NAMES if name != "handwritten"], "llama", "t5", "lora")
)
def test_real_architectures_cut_at_every_layer_give_the_plain_models_loss_and_gradients(name):
    assert_same_as_plain(zoo.build(name), *batches(name))


@pytest.mark.parametrize("cuts", [[0], [0, 2, 5]])
def test_stages_of_several_layers_give_the_same_bits(cuts):
    assert_same_as_plain(zoo.build("t5"), *batches("t5"), cuts)


def test_transposed_activations_round_alike_in_every_layout():
    """Their gradients are laid out as after a transfer, which rounds differently from the plain model."""
    model, (sample, batch) = zoo.build("handwritten"), batches("handwritten")
    total, count, gradients = staged(model, sample, batch, [0])
    torch.testing.assert_close((total, gradients), plain(model, batch, count, 6))
    for cuts in (None, [0, 2, 5]):
        torch.testing.assert_close(staged(model, sample, batch, cuts), (total, count, gradients), rtol=0, atol=0)


def test_recomputed_blocks_draw_the_dropout_masks_of_their_forward():
    oracle = zoo.build("llama")
    assert_same_as_plain(oracle, *batches("llama"), [0, 3], checkpoint_activations=True)
    model = copy.deepcopy(oracle)
    model.gradient_checkpointing_enable()
    assert_same_as_plain(model, *batches("llama"), [0, 3], oracle=oracle)


def test_blocks_that_are_compiled_give_the_same_bits_in_every_layout():
    def compiled(*args, **options):
        part, config = split(*args, **options)
        for block in part.parts.blocks.values():
            block.compile(backend="eager")
        return part, config

    with mock.patch("support.staging.split", compiled):
        found = staged(Net(chain), SAMPLE, BATCH)
    torch.testing.assert_close(found, staged(Net(chain), SAMPLE, BATCH, [0]), rtol=0, atol=0)


def test_blocks_inside_a_compiled_wrapper_are_refused_with_the_remedy():
    model = nn.ModuleDict({"body": nn.ModuleDict({"_orig_mod": Net(chain)})})
    with pytest.raises(ConfigError, match=r"inside body, .* compile each block"):
        find_blocks(model)


def test_under_autocast_the_bits_do_not_depend_on_the_cuts():
    whole, parts = (
        staged(zoo.build("llama"), *batches("llama"), cuts, autocast=torch.bfloat16) for cuts in ([0], None)
    )
    assert torch.equal(whole[0], parts[0])
    assert all(torch.equal(whole[2][name], parts[2][name]) for name in whole[2])


def test_a_models_mean_loss_is_weighted_by_the_targets_that_it_counted():
    sample, batch = batches("llama")
    shifted, all_labels = (batch["labels"][:, 1:] != -100).sum(), (batch["labels"] != -100).sum()
    assert staged(zoo.build("llama"), sample, batch, [0])[1] == shifted
    assert staged(zoo.build("bert"), sample, batch, [0])[1] == all_labels


# ---- unusual forward methods ------------------------------------------------------------------------------------


class Block(nn.Module):
    def __init__(self, body):
        super().__init__()
        self.linear, self.body = nn.Linear(4, 4), body

    def forward(self, *args, **kwargs):
        return self.body(self, *args, **kwargs)


def plain_block(block, x):
    return nn.functional.dropout(block.linear(x), 0.3).tanh()


class Net(nn.Module):
    def __init__(self, body, block=plain_block):
        super().__init__()
        torch.manual_seed(3)
        self.first, self.scale, self.body = nn.Linear(4, 4), nn.Parameter(torch.rand(4)), body
        self.blocks = nn.ModuleList(Block(block) for _ in range(3))
        self.register_buffer("total", torch.zeros(4))

    def forward(self, x):
        return self.body(self, self.first(x)).square().mean()


SAMPLE, BATCH = {"x": torch.ones(2, 4)}, {"x": torch.linspace(-1, 1, 12).view(3, 4)}


def chain(net, x):
    for block in net.blocks:
        x = block(x)
    return x


def called_twice(net, x):
    return chain(net, chain(net, x))


def in_place_residual(net, x):
    x = x * 1
    for block in net.blocks:
        x += block(x.clone())
    return x


def written_by_index(net, x):
    found = torch.zeros(3, *x.shape)
    for index, block in enumerate(net.blocks):
        x = block(x)
        found[index] += x
    return found


def written_through_a_view(net, x):
    found = torch.zeros(3, *x.shape)
    for index, block in enumerate(net.blocks):
        x = block(x)
        found[index].copy_(x)
    return found


def stale_parameter(net, x):
    scale = net.scale
    for block in net.blocks:
        x = block(x) * scale
    return x


def values_and_draws(net, x):
    noise = torch.empty(4).uniform_()
    for block in net.blocks:
        x = block(x)
        x = x * (1 + x.max().item()) * random.random() + noise
    return x


def strided(net, x):
    wide = x.repeat(1, 2)[:, ::2]
    return chain(net, x) + wide


def checkpointed(net, x):
    for block in net.blocks:
        x = checkpoint(block, x, use_reentrant=False)
    return x


class Doubled(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return x * 1

    @staticmethod
    def backward(ctx, gradient):
        return gradient * 2


class Identity(Doubled):
    @staticmethod
    def forward(ctx, x):
        return x


def custom_function(net, x):
    for index, block in enumerate(net.blocks):
        x = (Doubled, Identity)[index % 2].apply(block(x))
    return x


def tensor_as_slice_bound(net, x):
    rows = torch.randint(1, 2, ())
    return chain(net, x)[rows:]


@dataclass
class Carried:
    hidden: torch.Tensor
    depth: int


def dataclass_block(block, carried):
    return Carried(plain_block(block, carried.hidden) * carried.depth, carried.depth + 1)


def writing_block(block, x, log, notes, context):
    log.append(x := plain_block(block, x))
    notes["last"] = x.sum()
    context.depth += 1
    return x * context.depth


def side_effects(net, x):
    log, notes, context = [], {}, SimpleNamespace(depth=0)
    for block in net.blocks:
        x = block(x, log, notes, context=context) * notes["last"]
    return x + log[0]


def sometimes_identity(block, x):
    return x if len(x) == 3 else plain_block(block, x)


@pytest.mark.parametrize(
    "net",
    [
        *(Net(body) for body in (called_twice, in_place_residual, written_by_index, written_through_a_view)),
        *(Net(body) for body in (stale_parameter, values_and_draws, strided, custom_function, tensor_as_slice_bound)),
        Net(lambda net, x: chain(net, Carried(x, 1)).hidden, dataclass_block),
        Net(side_effects, writing_block),
        Net(chain, sometimes_identity),
    ],
    ids=lambda net: f"{net.body.__name__}, {net.blocks[0].body.__name__}",
)
@pytest.mark.parametrize("cuts", [None, [0], [0, 2]], ids=["every layer", "no cut", "one cut"])
def test_unusual_forwards_give_the_plain_models_bits(net, cuts):
    assert_same_as_plain(net, SAMPLE, BATCH, cuts)


def test_a_models_own_checkpoint_around_each_block_is_seeded_when_it_is_recomputed():
    assert_same_as_plain(Net(checkpointed), SAMPLE, BATCH, oracle=Net(chain))


def test_zeros_like_a_transposed_tensor_has_one_layout_on_all_stages():
    def forward(net, x):
        zeros = torch.zeros_like(x.t().contiguous().t() * 1)
        return nn.functional.dropout(zeros + 1, 0.5) * 0 + chain(net, x) * zeros.stride(0)

    torch.testing.assert_close(*(staged(Net(forward), SAMPLE, BATCH, cuts) for cuts in (None, [0])), rtol=0, atol=0)


HIDDEN = []


def leaking_block(block, x):
    HIDDEN[:] = [x := block.linear(x)]
    return x + 1


def aliased(net, x):
    view = x[:, :2]
    net.blocks[0](x.clone())
    x.mul_(2)
    return net.blocks[1](x).sum() + view.sum()


def counted(net, x):
    for block in net.blocks:
        net.total += (x := block(x)).detach().sum(0)
    return x


def averaged(net, x):
    for block in net.blocks:
        x = block(x) * net.scale.detach().clone()
    net.scale.data.lerp_(x.detach()[0], 0.1)
    return x


class Kernel(Doubled):
    """Like a custom kernel, fills its result in a way that torch cannot observe."""

    @staticmethod
    def forward(ctx, x):
        return torch.ones_like(x)


def layer_drop(net, x):
    for index, block in enumerate(net.blocks):
        x = x if index == 1 and len(x) == 3 else block(x)
    return x


STRANGER = nn.Parameter(torch.ones(4))


@pytest.mark.parametrize(
    ("net", "words"),
    [
        (Net(lambda net, x: chain(net, x) + net.blocks[0](x) * HIDDEN[0], leaking_block), "computed in block blocks.0"),
        (Net(aliased), "modified in place in layer 1 or later while a view"),
        (Net(averaged), "changes the parameter scale, which several layers use"),
        (Net(counted), "changes the buffer total, which several layers use"),
        (Net(lambda net, x: checkpoint(chain, net, x, use_reentrant=True)), "blocks.0 is called inside an autograd"),
        (Net(lambda net, x: checkpoint(stale_parameter, net, x, use_reentrant=False)), "covers block blocks.0 and mul"),
        (Net(lambda net, x: chain(net, Kernel.apply(x))), r"autograd.Function \(KernelBackward"),
        (Net(lambda net, x: chain(net, x).a, lambda _, x: SimpleNamespace(a=getattr(x, "a", x))), "a SimpleNamespace"),
        (Net(lambda net, x: chain(net, x) * STRANGER), r"shape \[4\] is used that is not registered"),
        (Net(lambda net, x: x), "calls none of its blocks"),
        (Net(lambda net, x: chain(net, x) + (x if len(x) == 3 else 1)), "layer 4 uses a result of linear, unlike"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
@pytest.mark.parametrize("cuts", [None, [0]], ids=["every layer", "no cut"])
def test_a_forward_that_cannot_be_split_is_refused_by_name_in_every_layout(net, words, cuts):
    with pytest.raises(ConfigError, match=f"cannot split Net: .*{words}"):
        staged(net, SAMPLE, BATCH, cuts)


@pytest.mark.parametrize(
    "body",
    [
        layer_drop,
        lambda net, x: chain(net, x) if len(x) == 2 else x,
        lambda net, x: chain(net, x.relu() if len(x) == 2 else x.exp()),
    ],
    ids=["one block less", "no block", "another operation"],
)
@pytest.mark.parametrize("cuts", [None, [0]], ids=["every layer", "no cut"])
def test_a_microbatch_may_run_other_operations_than_the_traced_one(body, cuts):
    net = Net(body, lambda block, x: block.linear(x).tanh())
    assert_same_as_plain(net, SAMPLE, BATCH, cuts)


def test_untraced_weights_serve_the_last_layer_of_another_stage_only_if_they_are_few():
    net = Net(lambda net, x: chain(net, x) * (net.scale if len(x) == 3 else 1))
    assert_same_as_plain(net, SAMPLE, BATCH)
    net.unused = nn.Parameter(torch.zeros(HEADS_ELEMENTS))
    assert_same_as_plain(net, SAMPLE, BATCH, [0])
    with pytest.raises(ConfigError, match=r"cannot split Net: layer 4 uses scale, unlike"):
        staged(net, SAMPLE, BATCH)


# ---- blocks and weights -----------------------------------------------------------------------------------------


def test_blocks_are_the_outermost_lists_members_or_what_the_user_names():
    model = nn.ModuleDict({"body": Net(chain), "head": nn.Sequential(nn.Linear(4, 4), nn.ReLU(), nn.Linear(4, 4))})
    assert list(find_blocks(model)) == ["body.blocks.0", "body.blocks.1", "body.blocks.2"]
    assert list(find_blocks(model["head"])) == ["0", "2"]
    assert list(find_blocks(model, ["head", "body.first"])) == ["head.0", "head.2", "body.first"]
    assert list(find_blocks(model, [Block])) == list(find_blocks(model))
    with pytest.raises(ConfigError, match="names 'tail', but the model has no such"):
        find_blocks(model, ["tail"])
    with pytest.raises(ConfigError, match="cannot split Linear: it has no ModuleList"):
        find_blocks(nn.Linear(4, 4))


def test_tracing_leaves_buffers_attributes_and_generators_as_they_were():
    model = zoo.build("handwritten")
    before, generator = copy.deepcopy(model.state_dict()), torch.get_rng_state()
    part, _ = split(model, batches("handwritten")[0])
    part.host(range(part.trace.layers), filled=True)
    assert all(torch.equal(before[name], tensor) for name, tensor in part.module.state_dict().items())
    assert not hasattr(part.module.cells[0], "penalty")
    assert "forward" not in vars(part.module.cells[0])
    assert torch.equal(generator, torch.get_rng_state())


def test_a_rank_has_memory_for_its_own_weights_only_and_refuses_to_save_or_call_the_model():
    sample = batches("llama")[0]
    part, _ = split(zoo.build("llama"), sample, dtype=torch.float64)
    part.host([2], filled=True)
    part.weights.release()
    for name, parameter in part.module.named_parameters():
        own = name.startswith("model.layers.1.")
        assert (parameter.dtype, is_absent(parameter)) == (torch.float64, not own)
        assert parameter.untyped_storage().nbytes() == (parameter.nbytes if own else 8)
    assert part.weights.known == part.weights.hosted
    model = part.module
    for use in (model.state_dict, model.lm_head.state_dict, lambda: model(**sample), lambda: copy.deepcopy(model)):
        with pytest.raises(ConfigError, match=r"holds only its own part of the model.*trainer.state_dict\(\)"):
            use()


@pytest.mark.parametrize("name", ["llama", "gpt2"])
def test_a_model_on_the_meta_device_gets_the_same_initial_weights_wherever_a_layer_is_hosted(name):
    real = zoo.build(name)
    with torch.device("meta"):
        model = type(real)(real.config)
    whole, _ = split(model, batches(name)[0])
    whole.host(range(6), filled=True)
    for layer in range(6):
        part, _ = split(model, batches(name)[0])
        part.host([layer], filled=True)
        assert all(torch.equal(p, whole.module.get_parameter(n)) for n, p in part.layers[layer].named_parameters())
    assert all(torch.equal(buffer, real.get_buffer(n)) for n, buffer in whole.module.named_buffers())
    for key, parameter in whole.module.named_parameters():
        assert parameter.std().item() == pytest.approx(real.get_parameter(key).std().item(), rel=0.4), key


def test_what_cannot_be_initialised_or_trained_as_it_is_is_refused():
    with torch.device("meta"):
        net = Net(stale_parameter)
    net.total = torch.zeros(4)
    with pytest.raises(ConfigError, match="scale is on the meta device, and no reset_parameters"):
        split(net, SAMPLE)[0].host([1], filled=True)
    net.total = torch.arange(4, device="meta")
    with pytest.raises(ConfigError, match="total is on the meta device"):
        split(net, SAMPLE)
    with pytest.raises(ConfigError, match="compiled as a whole"):
        split(nn.ModuleDict({"_orig_mod": Net(chain)}), SAMPLE)
    with pytest.raises(ConfigError, match="Net or its loss fails on the first microbatch: TypeError"):
        split(Net(chain), {"y": torch.ones(2, 4)})
