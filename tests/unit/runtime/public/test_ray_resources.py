"""The resources that holdfast.ray.launch() requests, with a mock of Ray."""

import importlib.util
import sys
import warnings
from unittest.mock import MagicMock

import pytest


@pytest.mark.parametrize(
    ("gpus", "resources", "warns"), [(8, None, True), (0, None, False), (8, {"CPU": 2, "GPU": 0}, False)]
)
def test_launch_warns_if_it_leaves_gpus_unrequested_by_default(monkeypatch, tmp_path, gpus, resources, warns):
    ray = MagicMock(cluster_resources=lambda: {"GPU": gpus})
    monkeypatch.setitem(sys.modules, "ray", ray)
    spec = importlib.util.find_spec("holdfast.ray")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    monkeypatch.setattr(module, "_wait", lambda agents, runs: 0)
    with warnings.catch_warnings(record=True, action="always") as caught:
        module.launch("train.py", storage=tmp_path, nnodes=1, nproc_per_node=2, resources=resources)
    assert ["requests none" in str(warning.message) for warning in caught] == [True] * warns
    assert ray.util.placement_group.call_args.args == ([{"CPU": 2}],)
