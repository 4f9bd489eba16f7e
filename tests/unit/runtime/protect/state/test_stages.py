"""Declared stages are stored as one model, and any other stages load it from memory and from disk."""

import contextlib
from dataclasses import replace

import pytest
import torch
from torch import nn

from holdfast import ConfigError, Stage
from holdfast.ckpt.cli.app import main
from holdfast.ckpt.tensors import load
from holdfast.runtime.base.device.backend import CpuDevice
from holdfast.runtime.protect.data.loop_state import LoopState
from holdfast.runtime.protect.data.worker_seeds import OtherLoaders
from holdfast.runtime.protect.fixed_layout import announce_layout
from holdfast.runtime.protect.stage_rebuild import StageRebuild
from holdfast.runtime.protect.state.param_names import named
from holdfast.runtime.protect.state.registration import register
from holdfast.runtime.protect.state.script_state import ScriptState
from holdfast.runtime.protect.state.stage import Declaration
from holdfast.runtime.protect.state.stage_layers import kinds_of
from holdfast.runtime.protect.state.stages import PIPELINE, with_pipeline

from support.keeping import Keeper, save
from support.scripts.own_pipeline import Model, optimizer_of

RESTORES = (Keeper.from_memory, Keeper.from_disk)


def stages_of(layout):
    count = 1 + max(map(max, layout))
    return [[Stage(Model(index, count), index=index, count=count) for index in indices] for indices in layout]


def objects_of(ranks, more=lambda rank: {}):
    """What the ranks that have these stages protect."""
    labelled = [{f"stage{stage.index}": stage for stage in stages} for stages in ranks]
    for rank, stages in enumerate(ranks):
        parameters = [parameter for stage in stages for parameter in stage.module.parameters()]
        if any(parameter.requires_grad for parameter in parameters):
            labelled[rank] |= zip(("optimizer", "scheduler"), optimizer_of(parameters), strict=True)
        labelled[rank] |= more(rank)
    return exchanged(labelled)


def exchanged(labelled):
    sent = []

    def send(data):
        sent.append(data)
        raise StopIteration

    for stages in labelled:
        with contextlib.suppress(StopIteration):
            with_pipeline(stages, send)
    return [with_pipeline(objects, lambda _, rank=rank: (rank, sent)) for rank, objects in enumerate(labelled)]


def states_of(ranks):
    cpu = torch.device("cpu")
    states = []
    for rank, objects in enumerate(ranks):
        torch.manual_seed(objects[PIPELINE].place.replica if PIPELINE in objects else 0)
        states.append(ScriptState(objects, rank=rank, world_size=len(ranks), device=cpu))
    return states


def job(ranks, more=lambda rank: {}):
    return states_of(objects_of(ranks, more))


def update(state):
    for group in state.param_groups:
        for parameter in group["params"]:
            parameter.grad = parameter.detach().sin() if parameter.requires_grad else None
    for optimizer in state.optimizers:
        optimizer.step()
        state.others["scheduler"].step()
        optimizer.zero_grad()
    state.step += 1


def train_and_save(states, host, folder):
    for rank, state in enumerate(states):
        update(state)
        Keeper(state, rank, len(states), host.manager_socket).keep()
    return save(host.manager_socket, 1, len(states), folder)


def values(state):
    return {(entry.name, entry.state): entry.tensor.tolist() for entry in state.entries()}


@pytest.mark.parametrize(
    ("before", "after"),
    [([[0], [1], [2], [3]], [[0], [1], [0], [1]]), ([[0, 3], [1, 2]], [[0]]), ([[0], [0]], [[0, 3], [1, 4], [2, 5]])],
    ids=["replicas", "a tie is joined", "a tie is split"],
)
def test_other_stages_continue_as_if_they_had_trained_from_the_start(host, tmp_path, before, after):
    train_and_save(job(stages_of(before)), host, tmp_path)
    unbroken = job(stages_of(after))
    for state in unbroken * 3:
        update(state)
    for restore in RESTORES:
        draws = set()
        for rank, state in enumerate(job(stages_of(after))):
            restore(Keeper(state, rank, len(after), host.manager_socket, tmp_path), 1)
            draws.add((state.pipeline.place.replica, torch.rand(()).item()))
            update(state)
            update(state)
            assert values(state) == values(unbroken[rank])
        assert len(draws) == len(set(dict(draws).values())) == after.count(after[0]), "one stream for each replica"


@pytest.mark.parametrize(("before", "after"), [(3, 1), (1, 3), (3, 2), (2, 3)])
@pytest.mark.parametrize("frozen", [(0, 1), (4, 5)])
def test_a_stage_without_an_optimizer_continues_with_other_stages(host, tmp_path, before, after, frozen):
    def fine_tuning(count):
        torch.manual_seed(0)
        layers = [nn.Linear(2, 2).requires_grad_(number not in frozen) for number in range(6)]
        parts = [{str(n): layer for n, layer in enumerate(layers) if n * count // 6 == at} for at in range(count)]
        return job([[Stage(nn.ModuleDict(part), index=at, count=count)] for at, part in enumerate(parts)])

    path = train_and_save(fine_tuning(before), host, tmp_path)
    unbroken = fine_tuning(after)
    for state in unbroken * 2:
        update(state)
    for restore in (Keeper.from_memory, lambda keeper, step: keeper.resume(step, path)):
        for rank, state in enumerate(fine_tuning(after)):
            assert "Not carried over" not in restore(Keeper(state, rank, after, host.manager_socket), 1)
            update(state)
            assert values(state) == values(unbroken[rank])


def test_each_stages_changes_to_its_memory_reach_the_new_stages_and_a_conflict_is_named(host, tmp_path):
    def with_memory(count):
        states = job(stages_of([[index] for index in range(count)]))
        for state in states:
            state.keep("run", loop := LoopState(CpuDevice(), count, OtherLoaders()))
            loop.memory.update(tokens=0, norms=[], best=9.0, seconds=0)
            loop.begin(has_stages=True)
        return states

    states = with_memory(3)
    first, middle, last = (state.others["run"].memory for state in states)
    first.update(tokens=5, seconds=1)
    middle["norms"] += range(100)
    last.update(best=0.5, seconds=3)
    train_and_save(states, host, tmp_path)
    norms = list(range(100))
    expected = {1: [[5, norms, 0.5, 3]], 2: [[5, norms, 9.0, 1], [0, norms, 0.5, 3]]}
    for restore in RESTORES:
        for count, memories in expected.items():
            for rank, state in enumerate(with_memory(count)):
                restore(Keeper(state, rank, count, host.manager_socket, tmp_path), 1)
                assert list(state.others["run"].memory.values()) == memories[rank]
                assert state.conflicts == ["run.memory['seconds']"]


def test_what_keeps_a_job_in_its_layout_is_said_at_its_start():
    def said(ranks):
        lines = []
        announce_layout(states_of(ranks)[0], lambda text, _: lines.append(text))
        return "".join(lines)

    def found(name, index, count):
        stage = Stage(nn.ModuleDict({name: nn.Linear(1, 1)}), index=index, count=count)
        return {"model": Declaration(stage, is_optional=True, is_found=True)}

    assert "both have a parameter a.weight" in said(exchanged([found("a", 0, 2), found("a", 1, 2)]))
    assert "have different parameters" in said(exchanged([found("actor", 0, 1), found("critic", 0, 1)]))
    assert "same state of count" in said(objects_of(stages_of([[0], [1]]), lambda _: {"count": torch.tensor(0)}))
    assert not said(exchanged([found("a", 0, 2), found("b", 1, 2)]))
    assert not said(objects_of(stages_of([[0], [1]])))


def test_local_names_are_mapped_and_a_modules_settings_follow_it(host, tmp_path):
    def blocks(*numbers, index, count):
        module = nn.Sequential(*(nn.Sequential(nn.Linear(2, 2), nn.Dropout(0.5)) for _ in numbers))
        return Stage(module, index=index, count=count, names={str(at): f"h.{n}" for at, n in enumerate(numbers)})

    last = blocks(1, 2, index=1, count=2)
    states = job([[blocks(0, index=0, count=2)], [last]])
    last.module[0].eval().requires_grad_(False)
    last.module[0][1].p = 0.25
    train_and_save(states, host, tmp_path)
    for restore in RESTORES:
        only = blocks(0, 1, 2, index=0, count=1)
        restore(Keeper(job([[only]])[0], 0, 1, host.manager_socket, tmp_path), 1)
        settings = [(block.training, block[0].weight.requires_grad, block[1].p) for block in only.module]
        assert settings == [(True, True, 0.5), (False, False, 0.25), (True, True, 0.5)]
        assert torch.equal(only.module[2][0].weight, last.module[1][0].weight)


@pytest.mark.parametrize(
    ("places", "expected"),
    [
        ([{"index": 0, "count": 2}, {"index": 1, "count": 2}], "stages 0 and 1 both have a parameter weight"),
        ([{"index": 0, "count": 2}], "no rank has stage 1 of 2"),
        ([{"index": 0, "count": 2}, {"index": 1, "count": 3}], "disagree on their number"),
        ([{"index": 1, "count": 1}], "count from 0"),
        ([{"index": 0, "count": 1, "names": {"block": "h"}}], "none of its submodules"),
    ],
)
def test_stages_that_are_not_one_model_are_refused(places, expected):
    with pytest.raises(ConfigError, match=expected):
        job([[Stage(nn.Linear(1, 1), **place)] for place in places])


def test_state_that_other_stages_would_lose_is_refused_before_anything_is_loaded(host, tmp_path):
    def own_count(rank):
        return {"count": torch.tensor(rank)}

    train_and_save(job(stages_of([[0], [1]]), own_count), host, tmp_path)
    short = stages_of([[0], [1], [2]])
    del short[2][0].module.layers["7"]
    refused = {"layers.7|the same tensors": job(short), "own state of count": job(stages_of([[0]]), own_count)}
    for restore in RESTORES:
        for expected, states in refused.items():
            with pytest.raises(ConfigError, match=expected):
                restore(Keeper(states[0], 0, len(states), host.manager_socket, tmp_path), 1)
            assert not states[0].overwritten
        same = job(stages_of([[0], [1]]), lambda _: own_count(9))[1]
        restore(Keeper(same, 1, 2, host.manager_socket, tmp_path), 1)
        assert same.others["count"].state_dict() == {"value": 1}


def test_undeclared_slices_within_a_stage_are_not_taken_for_replicas(host, tmp_path):
    path = train_and_save(job([[Stage(nn.Linear(2, 2), index=0, count=1)] for _ in range(2)]), host, tmp_path)
    assert main(["export", str(path), str(tmp_path / "model")]) == 7


def test_modules_of_one_name_and_other_shapes_keep_the_stages_apart(host, tmp_path):
    states = job(stages_of([[0], [1]]), lambda rank: {"probe": nn.Linear(1, 1 + rank)})
    assert {"rank0.probe.weight", "rank1.probe.weight"} <= load(train_and_save(states, host, tmp_path)).keys()


def test_a_job_that_has_stored_separate_parts_resumes_them_although_it_now_declares_its_stages(host, tmp_path):
    declared = objects_of(stages_of([[0], [1]]))
    earlier = states_of([{name: one for name, one in objects.items() if name != PIPELINE} for objects in declared])
    path = train_and_save(earlier, host, tmp_path)
    assert "rank1.head.weight" in load(path)
    for rank, objects in enumerate(objects_of(stages_of([[0], [1]]))):
        identity = Keeper(earlier[rank], rank, 2, host.manager_socket).session.identity
        state = register(objects, replace(identity, resume=f"1:{path}")).state
        Keeper(state, rank, 2, host.manager_socket).resume(1, path)
        assert values(state) == values(earlier[rank])


def test_a_script_without_stages_is_warned_that_it_has_no_neighbours(host, monkeypatch):
    monkeypatch.setenv("HOLDFAST_OPTIONS", '{"recovery": "neighbours"}')
    (state,) = states_of([{"model": Model()}])
    said = []
    StageRebuild(state, Keeper(state, 0, 1, host.manager_socket).session).announce(lambda text, _: said.append(text))
    assert said == ["ignoring --recovery neighbours, which needs a pipeline's declared stages"]


def test_only_unfrozen_and_untied_blocks_have_the_kind_of_others():
    def kinds(module, **options):
        return kinds_of(named({"": module}), 0, **{"tied": (), "has_others": False, **options})

    middle = Model(1, 3)
    assert list(kinds(middle)) == ["layers.3", "layers.4", "layers.5"]
    assert set(kinds(middle).values()) == {kinds(Model(0, 3))["layers.0"]}
    assert "stage 0" in kinds(Model(0, 3))
    assert "stage 0" in kinds(middle, has_others=True)
    middle.layers["4"].bias.requires_grad_(False)
    assert list(kinds(middle, tied=["layers.3.weight"])) == ["layers.5", "stage 0"]


@pytest.mark.parametrize("is_tied", [False, True])
def test_the_export_of_a_pipelined_llama_loads_with_from_pretrained(host, tmp_path, is_tied):
    from transformers import AutoModelForCausalLM, LlamaConfig

    def llama():
        torch.manual_seed(0)
        sizes = {"vocab_size": 16, "hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2}
        return AutoModelForCausalLM.from_config(LlamaConfig(**sizes, num_hidden_layers=2, tie_word_embeddings=is_tied))

    first = llama()
    last = llama()
    first.model.layers[1] = first.model.norm = first.lm_head = None
    last.model.layers[0] = last.model.embed_tokens = None
    path = train_and_save(job([[Stage(first, index=0, count=2)], [Stage(last, index=1, count=2)]]), host, tmp_path)
    assert main(["export", str(path), str(tmp_path / "model")]) == 0
    loaded = AutoModelForCausalLM.from_pretrained(tmp_path / "model")
    torch.testing.assert_close(loaded.state_dict(), first.state_dict() | last.state_dict(), rtol=0, atol=0)
    assert (loaded.lm_head.weight is loaded.model.embed_tokens.weight) == is_tied


def test_stages_of_a_scripts_own_class_export_with_the_configuration_that_one_rank_has_given(host, tmp_path):
    from transformers import AutoModelForCausalLM, GenerationConfig, MixtralConfig

    sizes = {"vocab_size": 16, "hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 2}
    heads = {"num_attention_heads": 2, "num_key_value_heads": 2}
    config = MixtralConfig(**sizes, **heads, num_local_experts=2, architectures=["MixtralForCausalLM"])
    model = AutoModelForCausalLM.from_config(config)
    ranks = []
    for paths in (["model.embed_tokens", "model.layers.0"], ["model.layers.1", "model.norm", "lm_head"]):
        names = {str(number): path for number, path in enumerate(paths)}
        ranks.append([Stage(nn.Sequential(*map(model.get_submodule, paths)), index=len(ranks), count=2, names=names)])
    given = {"config": model.config, "generation": GenerationConfig(eos_token_id=7)}
    path = train_and_save(job(ranks, lambda rank: given if rank else {}), host, tmp_path)
    assert main(["export", str(path), str(tmp_path / "model")]) == 0
    loaded = AutoModelForCausalLM.from_pretrained(tmp_path / "model")
    tokens = torch.arange(16)[None]
    assert torch.equal(loaded(tokens).logits, model(tokens).logits)
    assert loaded.generation_config.eos_token_id == 7
