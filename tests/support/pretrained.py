"""Resumes from a folder of save_pretrained() and exports the job's checkpoint, with from_pretrained() as the oracle."""

import copy
import json

import torch
from safetensors.torch import load_file

from holdfast.ckpt.cli import main
from holdfast.runtime.base.state.model_configs import configs_of
from holdfast.runtime.protect.state.script_state import ScriptState

from support.keeping import Keeper, save


def state_of(model):
    return ScriptState({"model": model}, rank=0, world_size=1, device=torch.device("cpu"))


def randomized(model):
    with torch.no_grad():
        for parameter in model.parameters():
            if parameter.is_floating_point():
                parameter.normal_(std=0.1)
    return model


def assert_same_weights(model, expected):
    found = model.state_dict()
    assert [name for name, value in expected.state_dict().items() if not torch.equal(found[name], value)] == []


def assert_resumes(model, folder):
    """`folder` is what the model has saved. Raises ConfigError if the resume is refused."""
    resumed = randomized(copy.deepcopy(model))
    Keeper(state_of(resumed), 0, 1, "").resume(0, folder)
    assert_same_weights(resumed, model)


def save_as_job(model, path, *, without=()):
    """Write what `--to torch` makes of a job's checkpoint, and return its topics."""
    recorded = configs_of(model)
    topics = {"model_config": json.loads(recorded["config"]), **json.loads(recorded.get("model_topics", "{}"))}
    torch.save({"model": model.state_dict(), "holdfast": {key: topics[key] for key in topics.keys() - without}}, path)
    return topics


def assert_same_files(folder, expected):
    found, saved = (load_file(path / "model.safetensors") for path in (folder, expected))
    torch.testing.assert_close(found, saved, rtol=0, atol=0)


def exported(model, manager_socket, folder):
    """Return what from_pretrained() loads from an export and from a merge."""
    keeper = Keeper(state := state_of(model), 0, 1, manager_socket)
    saved = []
    for state.step in (1, 2):
        keeper.keep()
        saved.append(str(save(manager_socket, state.step, 1, folder)))
    assert not main(["export", saved[0], str(folder / "export"), "--no-sync"])
    assert not main(["merge", *saved, "--out", str(folder / "merge"), "--to", "hf", "--no-sync"])
    return [type(model).from_pretrained(folder / name) for name in ("export", "merge")]
