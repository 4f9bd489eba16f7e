"""Trainer(master_weights=True): 16-bit weights, updated through float32 masters that are part of the state."""

from functools import partial

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from holdfast import ConfigError
from holdfast.ckpt import tensors
from holdfast.ckpt.universal.open import open_checkpoint
from holdfast.launcher.cli import main
from holdfast.proto.messages.rank import Form, Participant, Source
from holdfast.proto.planning.plan import INITIAL_PARTITION, Partition, Stage
from holdfast.runtime.trainer.config import TrainerConfig

from support.keeping import save
from support.mixed_precision import arguments, assert_same, by_hand, layers, state_of, trained
from support.scripts.lossy import DIM, WORDS, Block
from support.threaded_job import ThreadedJob

pytestmark = pytest.mark.job

STEPS = 6
GRID = {"stages": 2, "replicas": 2, "split": [3, 3]}


@pytest.fixture(scope="module")
def expected():
    return state_of(trained(1, STEPS, **arguments()))


def enter(threaded, kind, step, now=INITIAL_PARTITION, before=INITIAL_PARTITION):
    """Start a generation in which every rank of the partition `now` restores `step` from `rung`."""
    threaded.leave()
    ranks = sorted(rank for stage in now.stages for rank in stage.ranks) or range(len(threaded.workers))
    members = tuple(Participant(rank, 0, 0, Source(kind)) for rank in ranks)
    threaded.enter(Form(threaded.generation + 1, members, step, partition=now, kept=before))


def resumed(folder, step, ranks, **options):
    threaded = ThreadedJob(ranks, "exact", **options)
    for worker in threaded.workers:
        worker.checkpoints._folder = folder
    enter(threaded, "disk", step)
    return threaded


@pytest.mark.parametrize(
    ("dtype", "more"),
    [
        (torch.bfloat16, {}),
        (torch.float16, {"loss_scale": 128.0}),
        (torch.bfloat16, {"optimizer": partial(torch.optim.AdamW, fused=True)}),
        (torch.bfloat16, {"optimizer": partial(torch.optim.Adagrad, initial_accumulator_value=0.1)}),
    ],
)
def test_the_trainer_equals_a_hand_written_loop_with_master_weights(dtype, more):
    untied = layers(dtype)
    del untied[4]
    options = arguments(layers=untied, microbatches=1, shuffle=False, clip_norm=0.1, **more)
    threaded, norms = ThreadedJob(1, "exact", **options), []
    for step in range(1, 5):
        threaded.train(step)
        norms.append(threaded.engines[0].report.grad_norm)
    assert_same(state_of(threaded), by_hand(options, 4, norms))


def test_updates_too_small_for_bfloat16_add_up_in_the_masters():
    layer = nn.Linear(1, 1, bias=False, dtype=torch.bfloat16)
    nn.init.ones_(layer.weight)
    options = {"layers": [layer], "data": [(torch.ones(1, dtype=torch.bfloat16), 0)] * 8, "microbatches": 1}
    options |= {"loss": lambda output, _: output.mean(), "optimizer": partial(torch.optim.SGD, lr=2**-10)}
    without, kept = (
        state_of(trained(1, 8, microbatch_size=1, master_weights=setting, **options)) for setting in (False, True)
    )
    assert {name: float(tensor) for name, tensor in without.items()} == {"0.weight": 1.0}
    assert float(kept["0.weight"]) == float(kept["0.weight@fp32"]) == 1 - 2**-7


@pytest.mark.parametrize(
    ("ranks", "layout"), [(3, {}), (4, GRID), (4, {**GRID, "zero": 1}), (3, {"stages": 1, "zero": 1})]
)
def test_every_layout_gives_the_same_bits(expected, ranks, layout):
    assert_same(state_of(trained(ranks, STEPS, **arguments(**layout))), expected)


def test_zero1_stores_each_element_of_a_master_once_and_snapshots_are_sized_for_it(expected):
    threaded = ThreadedJob(2, "exact", **arguments(stages=1, zero=1))
    predicted = [{(e.name, e.state): e.tensor.nbytes for e in engine.future_entries()} for engine in threaded.engines]
    threaded.train(1)
    found = [{(e.name, e.state): e.tensor.nbytes for e in g.entries() if e.state != "weight"} for g in threaded.engines]
    assert found == predicted
    held = [sum(size for (_, state), size in sizes.items() if state == "fp32") for sizes in found]
    assert sum(held) == sum(tensor.nbytes for name, tensor in expected.items() if name.endswith("@fp32"))
    assert max(held) < 0.6 * sum(held)


def test_only_16_bit_parameters_that_the_optimizer_updates_have_masters():
    class Norm(nn.LayerNorm):
        def forward(self, h):
            return super().forward(h.float())

    def all_but_the_bias(parameters):
        return torch.optim.AdamW([p for name, p in parameters.named_parameters() if name != "1.bias"])

    made = [nn.Embedding(WORDS, DIM).bfloat16().requires_grad_(False), nn.Linear(DIM, DIM).bfloat16(), Norm(DIM)]
    state = state_of(trained(1, 2, **arguments(layers=made, optimizer=all_but_the_bias)))
    assert [name for name in state if name.endswith("@fp32")] == ["1.weight@fp32"]
    assert state["1.bias"].equal(made[1].bias)
    assert not state["2.weight"].equal(made[2].weight)


def test_dynamic_loss_scaling_skips_an_overflow_without_touching_the_masters():
    options = arguments(layers=layers(torch.float16), loss_scale="dynamic")
    threaded = trained(1, 12, **options)
    threaded.engines[0].scaler.scale = 2.0**40
    before = {name: tensor.clone() for name, tensor in state_of(threaded).items()}
    threaded.train(13)
    assert threaded.engines[0].report.skipped
    assert_same(state_of(threaded), before)


@pytest.mark.parametrize(
    ("zero", "at", "kind"), [(0, "backward", "peer"), (0, "applied", "peer"), (1, "applied", "snapshot")]
)
def test_a_killed_rank_gets_its_masters_back(expected, zero, at, kind):
    threaded = ThreadedJob(4, "exact", keep_every=zero, **arguments(**GRID, zero=zero))
    threaded.train(STEPS, [f"rank=1,step=4,at={at}"])
    assert threaded.recover().sources[1].kind == kind
    threaded.train(STEPS)
    assert_same(state_of(threaded), expected)


@pytest.mark.parametrize("zero", [0, 1])
def test_masters_move_with_their_layers(host, expected, zero):
    threaded = trained(4, 2, manager_socket=host.manager_socket, **arguments(**GRID, zero=zero))
    three = Partition(2, (Stage(2, (1,), (4,)), Stage(4, (0, 2), (2, 2))))
    enter(threaded, "snapshot", 2, three)
    threaded.train(4)
    enter(threaded, "snapshot", 4, Partition(3), three)
    threaded.train(STEPS)
    assert_same(state_of(threaded), expected)


def test_a_stage_that_is_rebuilt_from_its_neighbours_starts_its_masters_from_the_new_weights():
    made = [lambda: nn.Embedding(WORDS, DIM).bfloat16(), *[lambda: Block().bfloat16()] * 3]
    threaded = ThreadedJob(3, "neighbours", **arguments(layers=made, split=[2, 1, 1]))
    threaded.train(4, ["rank=1,step=3,at=forward"])
    assert threaded.recover().sources[1].kind == "neighbours"
    rebuilt = state_of(threaded)["2.linear.weight"].float()
    threaded.train(3)
    state = state_of(threaded)
    assert 0 < (state["2.linear.weight@fp32"] - rebuilt).abs().max() < 0.002
    assert state["2.linear.weight@fp32"].bfloat16().equal(state["2.linear.weight"])


# ---- checkpoints ------------------------------------------------------------------------------------------------


def checkpoint(host, folder, ranks, step, **options):
    threaded = trained(ranks, step, manager_socket=host.manager_socket, **options)
    return save(host.manager_socket, threaded.leave(), ranks, folder), state_of(threaded)


def test_a_checkpoint_resumes_in_other_layouts_with_the_same_bits(host, tmp_path, expected):
    checkpoint(host, tmp_path, 4, 3, **arguments(**GRID, zero=1))
    for ranks, layout in ((2, {}), (3, {"stages": 1, "zero": 1})):
        threaded = resumed(tmp_path, 3, ranks, **arguments(**layout))
        threaded.train(STEPS)
        assert_same(state_of(threaded), expected)


def test_one_rank_restores_from_a_checkpoint_while_the_other_keeps_its_live_state(host, tmp_path, expected):
    checkpoint(host, tmp_path, 2, 3, **arguments())
    threaded = ThreadedJob(2, "exact", **arguments())
    threaded.train(3)
    threaded.workers[1] = threaded._worker(1, incarnation=1)
    threaded.workers[1].checkpoints._folder = tmp_path
    members = (Participant(0, 0, 0, Source("live")), Participant(1, 1, 0, Source("disk")))
    threaded.enter(Form(threaded.generation + 1, members, 3))
    threaded.train(STEPS)
    assert_same(state_of(threaded), expected)


@pytest.mark.parametrize("written", [False, True])
def test_a_checkpoint_with_the_other_setting_is_refused(host, tmp_path, written):
    checkpoint(host, tmp_path, 1, 1, **arguments(master_weights=written))
    with pytest.raises(ConfigError, match=f"with master_weights={written}, but the script has master_weights="):
        resumed(tmp_path, 1, 1, **arguments(master_weights=not written))


def test_the_setting_must_be_a_bool():
    with pytest.raises(ConfigError, match="master_weights must be True or False"):
        TrainerConfig(**arguments(master_weights=torch.float32))


# ---- Trainer(model=..., dtype=...) ------------------------------------------------------------------------------


class Net(nn.Module):
    """A float32 model whose first and last layers share a weight."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.table, self.blocks = nn.Embedding(WORDS, DIM), nn.ModuleList(Block() for _ in range(4))

    def forward(self, words):
        h = self.table(words)
        for block in self.blocks:
            h = block(h)
        return h @ self.table.weight[:DIM]


def of_model(**more):
    return arguments(model=Net(), dtype=torch.bfloat16, layers=None, **more)


class Unseeded(ThreadedJob):
    """Each rank builds different weights, and so does a replacement. Some differ only in the bits that are rounded."""

    def _worker(self, rank, incarnation):
        self.arguments["model"] = Net()
        for parameter in self.arguments["model"].parameters():
            if rank == 1:
                parameter.data.copy_(parameter.bfloat16())
            parameter.data.add_(rank // 2 + incarnation)
        return super()._worker(rank, incarnation)


@pytest.fixture(scope="module")
def model_after_two_steps():
    return state_of(trained(1, 2, **of_model()))


def test_masters_start_from_the_unrounded_weights_of_rank_0(model_after_two_steps):
    threaded = Unseeded(4, "exact", **of_model(**GRID, zero=1))
    masters = {name[2:].removesuffix("@fp32"): t for name, t in state_of(threaded).items() if name.endswith("@fp32")}
    torch.testing.assert_close(masters, dict(Net().named_parameters()), rtol=0, atol=0)
    enter(threaded, "live", 0, Partition(2, (Stage(2, (3,), (4,)), Stage(4, (1, 2), (2, 2)))))
    threaded.train(2)
    assert_same(state_of(threaded), model_after_two_steps)
    assert not any(engine.model.weights.unrounded for engine in threaded.engines)


def test_the_unrounded_start_survives_the_loss_of_rank_0_in_the_first_update(host, model_after_two_steps):
    threaded = Unseeded(4, "exact", manager_socket=host.manager_socket, **of_model(**GRID, zero=1))
    threaded.train(2, ["rank=0,step=1,at=applied"])
    assert threaded.recover().step == 0
    threaded.train(2)
    assert_same(state_of(threaded), model_after_two_steps)


def test_the_checkpoint_tools_treat_the_masters_as_master_copies(host, tmp_path):
    path, state = checkpoint(host, tmp_path, 2, 2, **of_model(stages=1, zero=1))
    name = "blocks.0.linear.weight"
    weight, master = state[f"1.{name}"], state[f"1.{name}@fp32"]
    assert open_checkpoint(path).tensor(f"1.{name}", "fp32").role == "param"
    same = partial(torch.testing.assert_close, rtol=0, atol=0)
    same(tensors.load(path)[name], weight)
    same(tensors.load(path, state="fp32")[name], master)
    for folder, flags, value in (("rounded", [], weight), ("masters", ["--masters"], master)):
        assert main(["ckpt", "export", str(path), str(tmp_path / folder), *flags]) == 0
        same(load_file(tmp_path / folder / "model.safetensors")[name], value)
    assert (
        main(["ckpt", "convert", str(path), str(tmp_path / "zero"), "--to", "deepspeed:zero2,dp=2", "--allow-lossy"])
        == 0
    )
    same(tensors.load(tmp_path / "zero", state="fp32")[name], master)
