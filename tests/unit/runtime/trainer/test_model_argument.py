"""Trainer(model=...) when ranks are lost for good, rebuilt from neighbours, or swapped. Ranks are threads."""

import copy
import difflib
from pathlib import Path

import pytest
import torch
from torch.utils.data import default_collate

from holdfast import ConfigError, Trainer
from holdfast.proto.messages.rank import Form, Participant, Source
from holdfast.proto.planning.plan import INITIAL_PARTITION, Partition, Stage
from holdfast.proto.recovery.neighbours import NeighbourOptions
from holdfast.runtime.trainer.initial_weights import choose_sources
from holdfast.runtime.trainer.parameters.placeholders import is_absent

from support import zoo
from support.threaded_job import ThreadedJob, assert_equal

pytestmark = pytest.mark.job


def arguments(name="llama", **more):
    """Return Trainer arguments without dropout, because threads share the RNG."""
    return {
        "model": zoo.build(name, dropout=0.0),
        "optimizer": lambda parameters: torch.optim.AdamW(parameters, lr=0.01),
        "data": zoo.data(name),
        "microbatch_size": 2,
        "microbatches": 4,
        **more,
    }


def repartition(threaded, now, before, source_kinds, step):
    for rank in threaded.present:
        threaded.workers[rank].snapshots.wait_before_update()
    members = tuple(Participant(rank, 0, 0, Source(kind)) for rank, kind in sorted(source_kinds.items()))
    threaded.enter(Form(threaded.generation + 1, members, step, partition=now, kept=before))


def assert_holds_own_weights_only(threaded):
    for engine in threaded.engines:
        own = {name for _, name in engine.state.parameters}
        assert {name for name, p in engine.model.module.named_parameters() if not is_absent(p)} == own
        assert engine.model.weights.known <= own


@pytest.mark.parametrize("name", ["llama", "t5", "handwritten"])
def test_layers_of_a_model_move_to_other_ranks_and_back_with_the_same_bits(host, name):
    alone = ThreadedJob(1, "exact", **arguments(name))
    alone.train(5)
    threaded = ThreadedJob(3, "exact", manager_socket=host.manager_socket, **arguments(name, split=[2, 2, 2]))
    threaded.train(2)
    two = Partition(2, (Stage(1, (2,), (4,)), Stage(5, (0,), (4,))))
    repartition(threaded, two, INITIAL_PARTITION, {0: "snapshot", 2: "snapshot"}, 2)
    threaded.train(4)
    assert_holds_own_weights_only(threaded)
    repartition(threaded, Partition(3, (Stage(6, (0,), (4,)),)), two, {0: "snapshot"}, 4)
    threaded.train(5)
    assert_equal(threaded, alone)


class Small(torch.nn.Module):
    """Passes batch information to its blocks through an attribute, and has buffers that different layers use."""

    def __init__(self, detach=False):
        super().__init__()
        torch.manual_seed(2)
        self.table, self.head = torch.nn.Embedding(zoo.VOCABULARY, 8), torch.nn.Linear(8, 1)
        self.blocks, self.detach = torch.nn.ModuleList(Scaled(8, 8) for _ in range(2)), detach
        self.register_buffer("scale", torch.tensor(2.0))
        self.register_buffer("mean", torch.zeros(8))

    def forward(self, input_ids, attention_mask, labels):
        x = self.table(input_ids) * self.scale
        for block in self.blocks:
            block.factor = int(input_ids.sum()) % 7 + 1
            x = block(x)
        self.mean.lerp_(x.detach().mean((0, 1)), 0.5)
        return self.head(x.detach() if self.detach else x).square().mean()


class Scaled(torch.nn.Linear):
    def forward(self, x):
        return (super().forward(x) * self.factor).tanh()


@pytest.mark.parametrize("detach", [False, True])
def test_buffers_recomputed_blocks_and_unused_gradients_do_not_depend_on_the_cut(detach):
    options = arguments("handwritten", model=Small(detach), checkpoint_activations=True)
    alone, threaded = ThreadedJob(1, "exact", **options), ThreadedJob(2, "exact", **options, split=[2, 2])
    for one in (alone, threaded):
        one.train(2)
    assert_equal(threaded, alone)
    assert torch.equal(threaded.workers[0].collect().tensors["mean"], alone.engines[0].model.module.mean)


def test_zero1_trains_every_copy_of_a_tied_weight_although_the_script_refers_to_one():
    def by_name(parameters):
        return torch.optim.AdamW(dict(parameters.named_parameters()).items(), lr=0.01)

    alone, threaded = (
        ThreadedJob(1, "exact", **arguments()),
        ThreadedJob(2, "exact", **arguments(stages=1, zero=1, optimizer=by_name)),
    )
    for one in (alone, threaded):
        one.train(3)
    assert threaded.losses == alone.losses


def test_layers_move_when_the_data_is_a_stream(host):
    class Stream:
        position = 0

        def __iter__(self):
            while True:
                self.position += 1
                yield default_collate(zoo.texts()[self.position : self.position + 2])

        def state_dict(self):
            return {"position": self.position}

        def load_state_dict(self, state):
            self.position = state["position"]

    options = arguments("handwritten", data=Stream())
    alone, threaded = (
        ThreadedJob(1, "exact", **options),
        ThreadedJob(2, "exact", manager_socket=host.manager_socket, **options),
    )
    alone.train(4)
    threaded.train(2)
    repartition(threaded, Partition(2, (Stage(6, (0,), (4,)),)), INITIAL_PARTITION, {0: "snapshot"}, 2)
    threaded.train(4)
    assert_equal(threaded, alone)


def test_a_later_trainer_takes_over_the_model_and_the_earlier_one_is_refused():
    options = arguments("handwritten")
    first = Trainer(**options)
    next(first.steps(until=5)).run()
    trained, second = first.state_dict(), Trainer(**options)
    next(second.steps(until=5))
    torch.testing.assert_close(second.state_dict(), trained, rtol=0, atol=0)
    with pytest.raises(ConfigError, match="a later Trainer has taken over"):
        first.state_dict()


def test_a_repartition_before_the_first_step_starts_from_the_weights_of_rank_0():
    alone = ThreadedJob(1, "exact", **arguments())
    alone.train(2)

    class Unseeded(ThreadedJob):
        def _worker(self, rank, incarnation):
            self.arguments["model"] = zoo.build("llama", dropout=0.0)
            for parameter in self.arguments["model"].parameters():
                parameter.data.add_(rank)
            return super()._worker(rank, incarnation)

    threaded = Unseeded(3, "exact", **arguments(split=[2, 2, 2]))
    repartition(
        threaded,
        Partition(2, (Stage(2, (2,), (4,)), Stage(4, (1,), (4,)))),
        INITIAL_PARTITION,
        {0: "live", 1: "live", 2: "live"},
        0,
    )
    threaded.train(2)
    assert_equal(threaded, alone)


def test_an_initial_value_comes_from_the_lowest_synchronised_rank_or_else_from_any_rank():
    known = {0: {"a", "b"}, 1: {"a", "b", "c"}, 2: {"a", "b", "c"}}
    assert choose_sources("abc", {0: (), 1: (), 2: {"b"}}, known) == {"a": 0, "b": 2, "c": 1}
    with pytest.raises(ConfigError, match="no rank has a value of d"):
        choose_sources("d", {}, known)


def test_a_lost_block_of_a_model_is_rebuilt_from_its_neighbours():
    threaded = ThreadedJob(
        4, "neighbours", **arguments(split=[2, 1, 1, 2], neighbours=NeighbourOptions(rebuild="average"))
    )
    threaded.train(9, ["rank=1,step=3,at=forward"])
    name = "model.layers.{}.mlp.up_proj.weight"
    below, above = (
        threaded.engines[rank].model.module.get_parameter(name.format(block)).clone()
        for rank, block in ((0, 0), (2, 2))
    )
    exponent = threaded.engines[0].config.neighbours.exponent
    norms = threaded.engines[0].lossy.norms[1] ** exponent, threaded.engines[2].lossy.norms[3] ** exponent
    assert threaded.recover().sources[1].kind == "neighbours"
    rebuilt = threaded.engines[1].model.module.get_parameter(name.format(1))
    torch.testing.assert_close(rebuilt, (below * norms[0] + above * norms[1]) / sum(norms))
    threaded.train(12)
    assert threaded.losses[12] < threaded.losses[1]


def test_swapped_stages_run_a_models_blocks_in_the_swapped_order_and_rebuild_the_first_stage():
    alone, chain = ThreadedJob(1, "exact", **arguments(stages=4, swap=True)), ThreadedJob(1, "exact", **arguments())
    threaded = ThreadedJob(4, "neighbours+", **arguments())
    for one in (alone, chain, threaded):
        one.train(2)
    assert_equal(threaded, alone)
    assert threaded.losses[1] != chain.losses[1]
    threaded.train(9, ["rank=0,step=3,at=forward"])
    assert threaded.recover().sources[0].kind == "neighbours"
    threaded.train(12)
    assert threaded.losses[12] < threaded.losses[1]


@pytest.mark.parametrize("layout", [{"stages": 2, "replicas": 2}, {"stages": 2, "interleave": 2}])
def test_accumulated_groups_give_the_same_bits_in_every_layout(layout):
    options = arguments(microbatches=12, accumulate=3)
    alone, threaded = (
        ThreadedJob(1, "exact", **options),
        ThreadedJob(2 * layout.get("replicas", 1), "exact", **options, **layout),
    )
    tree = ThreadedJob(1, "exact", **options | {"accumulate": 1})
    for one in (alone, threaded, tree):
        one.train(2)
    assert_equal(threaded, alone)
    assert any(not torch.equal(tensor, tree.state()[name]) for name, tensor in alone.state().items())


def test_a_repartition_assigns_complete_groups_of_accumulated_microbatches(host):
    options = arguments(microbatches=12, accumulate=3)
    alone, threaded = (
        ThreadedJob(1, "exact", **options),
        ThreadedJob(4, "exact", manager_socket=host.manager_socket, stages=1, **options),
    )
    alone.train(2)
    threaded.train(1)
    assert threaded.engines[0].stages() == (Stage(6, (0, 1, 2, 3), (1, 1, 1, 1)),)
    repartition(
        threaded, Partition(2, (Stage(6, (0, 1, 2), (2, 1, 1)),)), INITIAL_PARTITION, dict.fromkeys(range(3), "live"), 1
    )
    threaded.train(2)
    assert_equal(threaded, alone)


def test_losses_of_padded_microbatches_are_those_of_a_plain_loop_over_the_whole_batch():
    options = arguments(shuffle=False)
    options["data"][2]["labels"][:] = options["data"][3]["labels"][:] = -100  # one microbatch has no valid targets
    model = copy.deepcopy(options["model"])
    optimizer, trainer = options["optimizer"](model.parameters()), Trainer(**options)
    for step in trainer.steps(until=3):
        loss = model(**default_collate(options["data"][8 * step.number - 8 : 8 * step.number])).loss
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        assert step.run().loss == pytest.approx(loss.item(), abs=1e-6)
        kept = trainer.state_dict()
    torch.testing.assert_close(kept, model.state_dict(), atol=1e-4, rtol=0)
    assert kept["lm_head.weight"] is kept["model.embed_tokens.weight"]
    torch.testing.assert_close(options["model"].state_dict(), kept, atol=0, rtol=0)


@pytest.mark.parametrize(
    ("wrong", "words"),
    [
        ({"layers": [torch.nn.Identity()]}, "pass either model"),
        ({"model": None}, "pass either model"),
        ({"model": "gpt2"}, "model must be an nn.Module, got a str"),
        ({"dtype": torch.int8}, "dtype must be a floating-point type"),
        ({"accumulate": 3}, "4 microbatches do not divide into groups of accumulate=3"),
        ({"accumulate": 2, "swap": True, "stages": 4}, "accumulate is incompatible with swapped stages"),
        ({"swap": True, "stages": 4}, r"blocks that set attributes, such as cells.0.penalty"),
        ({"data": [(torch.ones(10, dtype=torch.long), 0)] * 8}, r"pairs, so Trainer needs loss=fn"),
        ({"metrics": lambda output, labels: output.logits}, "metrics must return a dictionary"),
        ({"metrics": lambda output, labels: {"all": output.logits}}, "and 'all' is neither"),
    ],
)
def test_wrong_arguments_are_refused_in_one_line(wrong, words):
    with pytest.raises(ConfigError, match=words):
        next(Trainer(**arguments("handwritten") | wrong).steps(until=1)).run()


def test_memory_and_weights_are_refused_where_a_replacement_could_not_have_them():
    trainer = Trainer(**arguments("handwritten"))
    with pytest.raises(ConfigError, match=r"called before trainer.steps\(\)"):
        trainer.state_dict()
    next(trainer.steps(until=1))
    with pytest.raises(ConfigError, match="first used inside the loop"):
        trainer.memory["late"] = 1


def test_at_most_twelve_lines_of_the_example_differ_from_the_plain_script():
    examples = Path(__file__).resolve().parents[4] / "examples"
    plain, ours = ((examples / name).read_text().splitlines() for name in ("finetune_plain.py", "finetune.py"))
    changes = difflib.SequenceMatcher(None, plain, ours).get_opcodes()
    assert 0 < sum(max(b - a, d - c) for kind, a, b, c, d in changes if kind != "equal") <= 12
