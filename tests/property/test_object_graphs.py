"""Whatever training changes in the user's objects is restored, or the recovery names it. The oracle is plain Python."""

import functools
import json
import re
import tempfile
from pathlib import Path

import pytest

from support import jobs
from support.protect_jobs import SCRIPTS
from support.variants import long_except

SCRIPT = SCRIPTS / "graphs.py"
APIS = {"loop": (), "trainer": (), "transformers": ("--protect",)}
PLAIN_LINKS = {"attribute", "slots", "class default", "namespace", "list", "dict", "dict of numbers", "deque"}
PLAIN_VALUES = {"counter", "best", "text", "enum", "late tensor", "log", "set", "generator", "late attribute"}

pytestmark = pytest.mark.job


def graphs_in(output):
    graphs = [json.loads(line) for line in output.splitlines() if line.startswith('{"tag"')]
    return {graph["tag"]: graph for graph in graphs}


@functools.cache
def unbroken(seed):
    with tempfile.TemporaryDirectory() as folder:
        return graphs_in(jobs.reference(Path(folder), SCRIPT, "plain", str(seed)).out)


def is_restorable(graph):
    """Whether the manual promises a framework's loop to restore it."""
    is_held = graph["homes"] in (["callback"], ["model"]) and len(graph["links"]) <= 2
    return is_held and set(graph["links"]) <= PLAIN_LINKS and graph["value"] in PLAIN_VALUES


@pytest.mark.parametrize("seed", long_except(range(8), 0))
@pytest.mark.parametrize("api", APIS)
def test_no_change_is_both_lost_and_unnamed(tmp_path, api, seed):
    ended = jobs.job(
        tmp_path, 1, SCRIPT, api, str(seed), faults=["rank=0,step=20"], options=("--allow-inexact", "all", *APIS[api])
    )
    assert ended.code == 0, ended.err
    (recovery,) = [event for event in ended.events if event["event"] == "recovery"]
    named = set(re.findall(r"g\d{3}", json.dumps([recovery.get("lost"), recovery.get("inexact")])))
    expected = unbroken(seed)
    found = graphs_in(ended.out)
    assert found.keys() == expected.keys() != set()
    lost = {tag for tag, graph in expected.items() if found[tag] != graph}
    assert [expected[tag] for tag in sorted(lost - named)] == []
    assert [expected[tag] for tag in sorted(named) if not expected[tag]["changes"]] == []
    assert recovery["outcome"] in ("restored", "differs")
    if api == "transformers":
        restorable = {tag for tag, graph in expected.items() if graph["changes"] and is_restorable(graph)}
        assert restorable
        assert [expected[tag] for tag in sorted(restorable & (lost | named))] == []
