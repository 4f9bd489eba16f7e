"""The quickstart's scripts recover exactly from declared state alone: without runtime/heuristics, or with it off."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

import holdfast.runtime

from support import manual, stacks, warm
from support.jobs import DEADLINE_S


@pytest.fixture(scope="module")
def core(tmp_path_factory):
    """A folder for PYTHONPATH with all of the package but its heuristics."""
    package = tmp_path_factory.mktemp("core") / "holdfast"
    runtime = Path(holdfast.runtime.__path__[0])
    (package / "runtime").mkdir(parents=True)
    for source, target in ((runtime.parent, package), (runtime, package / "runtime")):
        for entry in source.iterdir():
            if entry.name not in ("runtime", "heuristics"):
                (target / entry.name).symlink_to(entry)
    return package.parent


def launch(folder, name, source, launcher, *, first_on_path=None, code=0):
    folder.mkdir(exist_ok=True)
    (folder / name).write_text(f"import os\n{source}{manual.SAVING[name]}\n")
    variables = stacks.environment(stacks.TRANSFORMERS if name == "finetune.py" else ())
    if first_on_path:
        variables["PYTHONPATH"] = os.pathsep.join([str(first_on_path), os.environ.get("PYTHONPATH", "")])
    command = [sys.executable, "-m", *launcher, "--standalone", "--nproc-per-node", "2", name]
    streams = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with warm.Popen(command, cwd=folder, env=variables, **streams) as job:
        try:
            output, _ = job.communicate(timeout=DEADLINE_S)
        finally:
            job.kill()
    assert job.returncode == code, output
    return output


@pytest.mark.slow("imports torch and transformers for another package")
@pytest.mark.parametrize("name", manual.SAVING)
def test_a_script_keeps_its_bits_through_kills_without_the_folder_and_after_a_requeue_with_it_off(name, core, tmp_path):
    source = manual.scripts(manual.QUICKSTART)[name]
    holdfast_run = ["holdfast.launcher.cli", "run"]
    plain = manual.unprotected(name)
    launch(tmp_path / "plain", name, plain, holdfast_run if name == "pipeline.py" else ["torch.distributed.run"])

    folder = tmp_path / "protected"
    command = [*holdfast_run, "--experiment", "saved", "--snapshot-every", "1"]
    faults = ["--max-restarts", "1", "--faults", "rank=1,step=6;rank=0,step=18"]
    first = launch(folder, name, source, [*command, *faults], first_on_path=core, code=1)
    second = launch(folder, name, source, [*command, "--heuristics", "off", "--faults", "rank=1,step=20"])

    expected = torch.load(tmp_path / "plain" / "weights.pt")
    torch.testing.assert_close(torch.load(folder / "weights.pt"), expected, rtol=0, atol=0)
    assert [output.count("heuristics are off") for output in (first, second)] == [1, 1], first + second
    assert [output.count("(other state was not searched for)") for output in (first, second)] == [1, 1], first + second
    assert "--experiment:" not in first + second, "no script is reported as unprotected"
    logs = folder.glob("saved/holdfast-logs/events.jsonl*")
    events = [json.loads(line) for log in logs for line in log.read_text().splitlines()]
    recoveries = [event for event in events if event["event"] == "recovery"]
    assert [(event["exact"], event["searched"]) for event in recoveries] == [(True, False)] * 2
    assert all(event["outcome"] in ("restored", "verified") and event["resume_step"] for event in recoveries)
    formed = [event for event in events if event["event"] == "formed"]
    assert {event["searched"] for event in formed} == {False}
    assert max(event["resume_step"] for event in formed) > 12
