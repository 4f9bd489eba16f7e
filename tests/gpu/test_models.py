"""Trainer(model=...) on an accelerator, with models that the script builds on the CPU."""

import copy

import pytest
import torch
from torch.utils.data import default_collate

from holdfast.runtime.base.device.determinism import make_repeatable
from holdfast.runtime.base.device.placement import upload
from holdfast.runtime.trainer.model.split import SplitModel

from support.loss_terms import LOSSES, Net, assert_step_of, one_step, samples
from support.slices import assert_same_bits, decoder, run_group


@pytest.mark.parametrize("pinned", [False, True])
def test_a_batch_may_be_overwritten_while_its_upload_is_queued(mock, pinned):
    batch, before = torch.ones(3, pin_memory=pinned), mock.host_synchronizations(this_thread=True)
    with mock.lag(60_000):
        there = upload(batch, torch.device("cuda"))
        batch.zero_()
        assert mock.host_synchronizations(this_thread=True) == before
        assert there.tolist() == [1.0] * 3


@pytest.mark.parametrize("terms", LOSSES)
def test_microbatches_with_few_or_no_labels_give_the_step_of_one_large_batch(terms):
    model, data = Net(terms), samples()
    assert_step_of(model(**default_collate(data))["loss"], model, one_step(copy.deepcopy(model), data, 1))


@pytest.mark.parametrize("terms", ["one term", "class weights", "shifted", "two entropies"])
def test_the_forward_of_a_stage_never_waits_for_the_device(mock, terms, monkeypatch):
    waits, forward = [], SplitModel.forward

    def counted(*given, **named):
        before = mock.host_synchronizations(this_thread=True)
        result = forward(*given, **named)
        waits.append(mock.host_synchronizations(this_thread=True) - before)
        return result

    monkeypatch.setattr(SplitModel, "forward", counted)
    one_step(Net(terms), samples(), 2, stages=2)
    assert set(waits) == {0}


@pytest.mark.parametrize("terms", ["one term", "two entropies"])
def test_a_step_waits_for_the_device_once_with_any_number_of_microbatches(mock, terms):
    counts = []
    for size in (4, 8):
        job = one_step(Net(terms), samples()[:size], 1)
        before = mock.host_synchronizations()
        job.train(2)
        counts.append(mock.host_synchronizations() - before)
    assert counts == [1, 1]


@pytest.mark.slow("imports transformers")
@pytest.mark.parametrize("kind", ["qwen3_moe", pytest.param("lora", marks=pytest.mark.long)])
def test_slices_draw_the_same_dropout_on_the_device_at_every_degree(kind):
    device = torch.device("cuda", torch.cuda.device_count() - 1)
    make_repeatable(device)  # as a Trainer does
    alone, pair = (run_group(decoder(kind, 0.2, experts_implementation="eager"), size, 2, device) for size in (1, 2))
    assert_same_bits(pair, alone)
    assert alone["collectives"] == 8
