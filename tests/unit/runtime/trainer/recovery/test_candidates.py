"""Which weights a lost stage continues with, and what is never estimated. Ranks are threads.

The "pretrained" model has blocks that differ widely, and its targets are its own initial outputs plus a little noise.
"""

import copy
import logging
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from holdfast.ckpt.universal.open import open_checkpoint
from holdfast.proto.messages.rank import Form, Participant, Source
from holdfast.proto.planning.plan import INITIAL_PARTITION, Partition, Stage
from holdfast.proto.recovery.fallback import Mode
from holdfast.proto.recovery.neighbours import NeighbourOptions
from holdfast.proto.recovery.resume_step import Impossible, Resume
from holdfast.runtime.base.snapshot.replica_shards import capture
from holdfast.runtime.trainer.recovery.trial import trial_loss

from support import zoo
from support.keeping import save
from support.scripts.lossy import DIM, WORDS, Block
from support.threaded_job import Killed, ThreadedJob, assert_equal

pytestmark = pytest.mark.job


def pretrained(*, tied: bool = False, rebuild: Any = "best", **more: Any) -> dict[str, Any]:
    """Return Trainer arguments for four stages of one block, with an embedding and a head."""
    torch.manual_seed(0)
    layers = [nn.Embedding(WORDS, DIM), *(Block() for _ in range(4)), nn.Linear(DIM, WORDS, bias=False)]
    for block in layers[1:-1]:
        nn.init.normal_(block.linear.weight)
    if tied:
        layers[-1] = nn.Sequential(nn.LayerNorm(DIM), layers[-1])
        layers[-1][1].weight = layers[0].weight
    words = torch.randint(WORDS, (64, 4))
    targets = nn.Sequential(*layers)(words).detach()
    return {
        "layers": layers,
        "loss": nn.functional.mse_loss,
        "optimizer": partial(torch.optim.AdamW, lr=1e-4),
        "data": TensorDataset(words, targets + 0.1 * torch.randn_like(targets)),
        "microbatch_size": 2,
        "microbatches": 4,
        "stages": 4,
        "split": [2, 1, 1, 2],
        "neighbours": NeighbourOptions(rebuild=rebuild),
        **more,
    }


def lose(threaded: ThreadedJob, step: int, *ranks: int) -> Resume | Impossible:
    threaded.train(step)
    threaded.dead = set(ranks)
    return threaded.recover()


def assert_tied(
    threaded: ThreadedJob, first: str, second: str, expected: dict[str, torch.Tensor] | None = None
) -> None:
    """Both names have the same weight and optimizer state, which are those of `first` in `expected` if it is given."""
    state = threaded.state()
    kinds = [name.partition("@")[2] for name in state if name.startswith(f"{first}@")]
    assert kinds == [name.partition("@")[2] for name in state if name.startswith(f"{second}@")]
    assert "exp_avg" in kinds
    for kind in kinds:
        assert torch.equal(state[f"{second}@{kind}"], (expected or state)[f"{first}@{kind}"]), kind
        assert torch.equal(state[f"{second}@{kind}"], state[f"{first}@{kind}"]), kind


# ---- the choice -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("mode", ["neighbours", "auto"])
def test_a_pretrained_stage_continues_from_its_initial_weights_and_reports_both_losses(mode: Mode) -> None:
    given = pretrained()
    threaded, forced = ThreadedJob(4, mode, **given), ThreadedJob(4, mode, **pretrained(rebuild="older"))
    for one in (threaded, forced):
        lose(one, 3, 1)
    assert torch.equal(threaded.state()["2.linear.weight@weight"], given["layers"][2].linear.weight)
    choice, note = threaded.restored[1].choice, threaded.restored[1].note
    assert choice.chosen == "initial"
    assert choice.losses["average"] > 10 * choice.losses["initial"]
    assert note.startswith("stage 1 rebuilt from its initial weights (loss on the current batch: average ")
    assert {worker.session.announced for worker in threaded.workers} == {note}
    assert forced.restored[1].note == "stage 1 rebuilt from its initial weights"
    for one in (threaded, forced):
        one.train(5)
    assert threaded.losses[4] == pytest.approx(choice.losses["initial"], rel=1e-12)
    assert_equal(threaded, forced)


def test_the_average_is_kept_to_the_bit_unless_the_initial_weights_are_clearly_better() -> None:
    crews = []
    for rebuild in ("best", "average"):
        given = pretrained(rebuild=rebuild)
        given["layers"][1:5] = [copy.deepcopy(given["layers"][1]) for _ in range(4)]
        crews.append(threaded := ThreadedJob(4, "neighbours", **given))
        lose(threaded, 3, 2)
        threaded.train(5)
    assert [threaded.restored[2].choice.chosen for threaded in crews] == ["average", "average"]
    assert [sorted(threaded.restored[2].choice.losses) for threaded in crews] == [["average", "initial"], []]
    assert_equal(*crews)


def test_layer_functions_are_initialised_again_although_a_replacement_skips_that() -> None:
    given = pretrained(rebuild="older")
    given["layers"][1:5] = [Block] * 4
    threaded = ThreadedJob(4, "neighbours", **given)
    initial = threaded.state()["3.linear.weight@weight"].clone()
    lose(threaded, 2, 2)
    assert torch.equal(threaded.state()["3.linear.weight@weight"], initial)


def test_a_recovery_adds_two_forward_passes_however_many_stages_are_lost_and_a_step_adds_none() -> None:
    given, calls = pretrained(), []
    given["layers"][4].register_forward_hook(lambda *_: calls.append(None))
    threaded = ThreadedJob(4, "neighbours", **given)
    lose(threaded, 3, 0, 2)
    threaded.train(5)
    assert len(calls) == (5 + 2) * given["microbatches"]


def test_a_trial_has_the_loss_of_the_next_step_and_leaves_buffers_generators_and_data_alone() -> None:
    def arguments() -> dict[str, Any]:
        given = pretrained(stages=1, split=None)
        given["layers"][2:2] = [nn.BatchNorm1d(4), nn.Dropout(0.5)]
        return given

    plain = ThreadedJob(1, "neighbours", **arguments())
    plain.train(4)
    threaded = ThreadedJob(1, "neighbours", **arguments())
    threaded.train(2)
    generator = torch.get_rng_state()
    tried = [trial_loss(threaded.engines[0], threaded.workers[0].session.lease) for _ in range(2)]
    assert torch.equal(torch.get_rng_state(), generator)
    threaded.train(4)
    assert tried == [pytest.approx(plain.losses[3], rel=1e-12)] * 2
    assert_equal(threaded, plain)


def test_a_rank_that_is_interrupted_during_the_choice_is_rebuilt_again_from_its_initial_weights() -> None:
    given, armed = pretrained(), []

    def die(*_: object) -> None:
        if armed and armed.pop():
            raise Killed

    given["layers"][3].register_forward_hook(die)
    threaded = ThreadedJob(4, "neighbours", **given)
    threaded.train(3)
    armed.append(True)
    lose(threaded, 3, 1)
    assert threaded.dead == {2}
    assert [source.kind for source in threaded.recover().sources.values()].count("neighbours") == 2
    for layer in (2, 3):
        assert torch.equal(threaded.state()[f"{layer}.linear.weight@weight"], given["layers"][layer].linear.weight)


@pytest.mark.parametrize("damaged", [False, True])
def test_the_newest_readable_checkpoint_replaces_the_initial_weights(host: Any, tmp_path: Path, damaged: bool) -> None:
    class Saving(ThreadedJob):
        def _worker(self, rank: int, incarnation: int) -> Any:
            self.identity = replace(self.identity, checkpoints=str(tmp_path))
            return super()._worker(rank, incarnation)

    writer, saved = ThreadedJob(4, "exact", manager_socket=host.manager_socket, **pretrained()), {}
    for step in (1, 2):
        writer.train(step)
        folder = save(host.manager_socket, writer.leave(), 4, tmp_path)
        saved[step] = writer.state()["2.linear.weight@weight"].clone()
    for path in folder.glob("weights/*.safetensors") if damaged else ():
        path.write_bytes(path.read_bytes()[:-2000] + bytes(2000))
    threaded = Saving(4, "neighbours", **pretrained())
    lose(threaded, 4, 1)
    assert (threaded.restored[1].choice.chosen, threaded.restored[1].choice.checkpoint_step) == (
        "checkpoint",
        2 - damaged,
    )
    assert torch.equal(threaded.state()["2.linear.weight@weight"], saved[2 - damaged])


def test_lost_replicas_that_were_seeded_differently_continue_with_the_same_weights() -> None:
    class Unseeded(ThreadedJob):
        def _worker(self, rank: int, incarnation: int) -> Any:
            self.arguments["layers"][3].linear.weight.data.add_(1e-4 * incarnation)
            return super()._worker(rank, incarnation)

    threaded = Unseeded(4, "neighbours", **pretrained(stages=2, replicas=2, split=[3, 3]))
    lose(threaded, 2, 1, 3)
    assert threaded.restored[1].choice.chosen == "initial"
    threaded.train(3)
    threaded.state()  # compares the replicas


# ---- what is known ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("rebuild", ["best", "average"])
def test_frozen_weights_and_the_statistics_of_a_frozen_norm_are_never_averaged(rebuild: str) -> None:
    given = pretrained(rebuild=rebuild)
    for number, block in enumerate(given["layers"][1:5]):
        block.linear.weight.requires_grad_(False)
        block.norm = nn.BatchNorm1d(4).eval().requires_grad_(False)
        block.norm.running_mean += number**2
    threaded = ThreadedJob(4, "neighbours", **given)
    before = copy.deepcopy(threaded.state())
    lose(threaded, 3, 1)
    for name in ("2.linear.weight@weight", "2.norm.running_mean@buffer"):
        assert torch.equal(threaded.state()[name], before[name])


@pytest.mark.parametrize("rank", [0, 1, 3])
def test_the_base_model_of_an_adapter_is_unchanged_whichever_stage_is_lost(rank: int) -> None:
    given = pretrained(layers=None, loss=None, model=zoo.build("lora", dropout=0.0), data=zoo.data("lora"))
    threaded = ThreadedJob(4, "neighbours", **given)
    frozen = {f"{e.name}@weight": e.tensor.clone() for one in threaded.engines for e in one.entries() if e.frozen}
    assert isinstance(lose(threaded, 2, rank), Resume)
    threaded.train(3)
    state = threaded.state()
    assert frozen
    assert [name for name in frozen if not torch.equal(state[name], frozen[name])] == []


@pytest.mark.parametrize(("mode", "rank"), [("stale", 0), ("stale", 3), ("neighbours", 0), ("neighbours", 3)])
@pytest.mark.parametrize("masters", [False, True])
def test_a_tied_weight_comes_from_its_live_copy_with_its_optimizer_state(mode: Mode, rank: int, masters: bool) -> None:
    given = pretrained(tied=True, master_weights=masters, loss=lambda x, y: nn.functional.mse_loss(x.float(), y))
    for layer in given["layers"] if masters else ():
        layer.bfloat16()
    threaded = ThreadedJob(4, mode, keep_every=2 if mode == "stale" else 0, **given)
    threaded.train(3)
    before = copy.deepcopy(threaded.state())
    assert lose(threaded, 3, rank).sources[rank].kind == mode
    assert_tied(threaded, "0.weight", "5.1.weight", before)
    threaded.train(5)
    assert_tied(threaded, "0.weight", "5.1.weight")


@pytest.mark.parametrize("mode", ["neighbours", "stale"])
def test_a_tied_weight_whose_copies_are_all_lost_stays_tied(mode: Mode) -> None:
    threaded = ThreadedJob(4, mode, keep_every=2 if mode == "stale" else 0, **pretrained(tied=True))
    threaded.train(5)
    threaded.kept[0].pop(4, None)  # so that the stale copies differ in age
    assert isinstance(lose(threaded, 5, 0, 3), Resume)
    threaded.train(6)
    assert_tied(threaded, "0.weight", "5.1.weight")
    assert threaded.state()["0.weight@step"] == (5 if mode == "stale" else 1)


def test_a_stale_rank_takes_what_a_live_replica_has() -> None:
    given = pretrained(stages=2, replicas=2, split=[3, 3])
    given["layers"][3].register_buffer("constant", torch.ones(()))  # replicas with buffers snapshot separately
    threaded = ThreadedJob(4, "stale", keep_every=2, **given)
    assert lose(threaded, 3, 1).sources[1].kind == "stale"
    threaded.train(4)
    threaded.state()  # compares the replicas


@pytest.mark.parametrize("frozen", [False, True])
def test_a_tied_weight_is_snapshotted_once_and_restores_under_any_plan(host: Any, tmp_path: Path, frozen: bool) -> None:
    given = pretrained(tied=True, stages=2, split=[3, 3])
    given["layers"][0].requires_grad_(not frozen)
    plain, threaded = (
        ThreadedJob(2, "exact", **given),
        ThreadedJob(2, "exact", manager_socket=host.manager_socket, **given),
    )
    alone = Partition(2, (Stage(6, (0,), (4,)),))

    def enter(step: int, now: Partition, before: Partition) -> None:
        threaded.train(step)
        threaded.leave()
        threaded.engines[0].forget()
        members = tuple(Participant(rank, 0, 0, Source("snapshot")) for rank in range(1 if now.stages else 2))
        threaded.enter(Form(threaded.generation + 1, members, step, partition=now, kept=before))

    enter(1, alone, INITIAL_PARTITION)
    enter(2, alone, alone)
    stored = {entry.name for entry in capture(threaded.engines[0], 0)[0]}
    assert ("0.weight" in stored, "5.1.weight" in stored) == (True, False)
    threaded.train(3)
    assert open_checkpoint(save(host.manager_socket, threaded.leave(), 1, tmp_path)).aliases == {
        "5.1.weight": "0.weight"
    }
    enter(3, Partition(3), alone)
    for one in (threaded, plain):
        one.train(4)
    assert_equal(threaded, plain)


# ---- layers without a neighbour of their kind -------------------------------------------------------------------


@pytest.mark.parametrize("rank", [0, 3])
def test_a_fine_tune_continues_with_the_initial_embedding_or_head(rank: int) -> None:
    threaded = ThreadedJob(4, "neighbours", **pretrained())
    assert lose(threaded, 4, rank).sources[rank].kind == "neighbours"
    choice = threaded.restored[rank].choice
    assert (choice.chosen, choice.unmatched) == ("initial", (5 if rank else 0,))
    threaded.train(5)
    assert threaded.losses[5] < choice.loss_limit < 2 * threaded.losses[4]


def test_a_job_whose_loss_depends_on_a_trained_head_ends_and_names_the_losses() -> None:
    given = pretrained(optimizer=partial(torch.optim.AdamW, lr=0.02))
    nn.init.zeros_(given["layers"][5].weight)
    threaded = ThreadedJob(4, "neighbours", **given)
    lose(threaded, 30, 3)
    failed = threaded.recover()
    assert isinstance(failed, Impossible)
    assert failed.why.startswith(
        "stage 3 (rank 3): no live rank has layer 5, nor a layer of the same kind, and the loss is too high with its "
        "initial weights (loss on the current batch: average "
    )


# ---- swapped stages ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("alike", [False, True])
def test_swapping_warns_once_if_it_raises_the_first_loss(caplog: pytest.LogCaptureFixture, alike: bool) -> None:
    given = pretrained()
    if alike:
        given["layers"][1:5] = [copy.deepcopy(given["layers"][1]) for _ in range(4)]
    with caplog.at_level(logging.WARNING):
        threaded = ThreadedJob(4, "neighbours+", **given)
        lose(threaded, 0, 2)
        lose(threaded, 2, 0)
    warnings = [message for message in caplog.messages if "neighbours+ harms this model" in message]
    assert len(warnings) == (not alike)
    assert all("Use --recovery neighbours " in message for message in warnings)
