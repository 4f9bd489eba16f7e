"""A script's own pipeline continues with other stages, and ends with the weights of a plain loop."""

import signal
from pathlib import Path

import pytest
import torch

from holdfast.ckpt.tensors import load
from holdfast.launcher.records.files import open_run

from long.host_losses import is_protected
from support import jobs
from support.hosts import Hosts, start_job, wait_for
from support.loopback import LoopbackJob
from support.scripts import own_pipeline

SCRIPT = Path(own_pipeline.__file__)
pytestmark = pytest.mark.slow("several jobs")


def train(folder, schedule, ranks, replicas, steps, faults=()):
    """Continue the job in `folder`, and return its weights."""
    (work := folder / str(steps)).mkdir(parents=True)
    options = ("--checkpoint-dir", str(folder / "saved"), "--resume", "latest")
    ended = jobs.job(work, ranks, SCRIPT, schedule, str(replicas), str(steps), faults=list(faults), options=options)
    assert ended.code == 0, ended.err
    assert [event["exact"] for event in ended.events if event["event"] == "recovery"] == [True] * len(faults), ended.err
    return load(folder / f"saved/step-{steps:08}")


def assert_plain(weights, steps):
    torch.testing.assert_close(weights, dict(own_pipeline.plain_weights(steps)), rtol=0, atol=1e-10)


def test_two_stages_continue_as_four_chunks(tmp_path):
    train(tmp_path, "1F1B", 2, 1, 3)
    assert_plain(train(tmp_path, "Interleaved1F1B", 2, 1, 7), 7)


@pytest.mark.long
@pytest.mark.parametrize("schedule", ["1F1B", "Interleaved1F1B", "ZBVZeroBubble"])
def test_four_stages_continue_as_two_with_replicas_and_then_as_three(tmp_path, schedule):
    unbroken = train(tmp_path / "unbroken", schedule, 4, 1, 7)
    torch.testing.assert_close(train(tmp_path, schedule, 4, 1, 7, ["rank=1,step=5"]), unbroken, rtol=0, atol=0)
    train(tmp_path, schedule, 4, 2, 11)
    assert_plain(train(tmp_path, schedule, 3, 1, 17), 17)


@pytest.mark.long
@pytest.mark.skipif(Hosts.available() is not None, reason=f"no namespaces: {Hosts.available()}")
def test_an_elastic_pipeline_continues_from_memory_without_its_middle_host(tmp_path):
    options = ["--checkpoint-dir", str(tmp_path / "saved")]
    with Hosts(3, folder=tmp_path) as hosts:
        job = start_job(hosts, SCRIPT, ("1F1B", "1", "80", "0.2"), nproc=1, nnodes="2:3", options=options, out=False)
        wait_for(lambda: is_protected(job), jobs.DEADLINE_S, "parity")
        hosts[1].kill()
        ended = job.wait(jobs.DEADLINE_S, only={0, 2})
    assert ended.code == 0, ended.err
    (recovery,) = [event for event in ended.events if event["event"] == "recovery"]
    assert 0 < recovery["resume_step"] < 80
    assert "the world size is now 2" in ended.err
    assert_plain(load(tmp_path / "saved/step-00000080"), 80)


@pytest.mark.long
@pytest.mark.skipif(Hosts.available() is not None, reason=f"no namespaces: {Hosts.available()}")
def test_an_elastic_pipeline_grows_from_memory(tmp_path):
    options = ["--checkpoint-dir", str(tmp_path / "saved"), "--rdzv-conf", "last_call_timeout=1"]
    with Hosts(3, folder=tmp_path) as hosts:
        arguments = ("1F1B", "1", "120", "0.2")
        job = start_job(hosts, SCRIPT, arguments, nproc=1, nnodes="2:3", options=options, on=[0, 1], out=False)
        wait_for(lambda: is_protected(job), jobs.DEADLINE_S, "parity")
        job.start(2)
        ended = job.wait(jobs.DEADLINE_S)
    assert ended.code == 0, ended.err
    assert "the world size is now 3" in ended.err
    assert "checkpoint on disk" not in ended.err
    assert_plain(load(tmp_path / "saved/step-00000120"), 120)


def loss_with(weights):
    model = own_pipeline.Model()
    model.load_state_dict(weights)
    x, y = own_pipeline.loader_of(0, 1).dataset.T
    return torch.nn.functional.cross_entropy(model(x), y).item()


def lose_the_middle_host(folder, *options):
    """Return the recovery's event, and the job's output."""
    (gate := folder / "gate").touch()
    options = ("--redundancy", "none", "--checkpoint-dir", str(folder / "saved"), *options)
    with LoopbackJob(folder, 3) as job:
        for host in range(3):
            job.start(host, *options, str(SCRIPT), "1F1B", "1", "30", variables={"GATE": str(gate)})
        wait_for(lambda: all("at the gate" in job.output(host) for host in range(3)), jobs.DEADLINE_S, "the gate")
        job.send(job.processes(1, "host"), signal.SIGKILL)
        gate.unlink()
        assert job.wait([0, 2], jobs.DEADLINE_S) == [0, 0], job.output()
        return job.events("recovery")[0], job.output()


def checkfree(lost_after, steps):
    """A plain loop that rebuilds layers 3 to 5 as in the paper. Returns the weights at that moment and at the end."""

    def update(step, model, optimizer):
        before, lost, after = (
            [*torch.nn.ModuleList([*model.layers.values()][at : at + 3]).parameters()] for at in (0, 3, 6)
        )
        earlier = [parameter.detach().clone() for parameter in lost]
        optimizer.step()
        shares = [torch.cat([p.grad.flatten() for p in stage]).norm() + 1e-4 for stage in (before, after)]
        for parameter, old, left, right in zip(lost, earlier, before, after, strict=True):
            if step == lost_after:
                parameter.data = (shares[0] * left.data + shares[1] * right.data) / sum(shares)
                del optimizer.state[parameter]
            elif step > lost_after:  # AdamW's update is proportional to the rate.
                parameter.data = old + 1.1 * (parameter.data - old)

    return [dict(own_pipeline.plain_weights(count, update)) for count in (lost_after, steps)]


@pytest.mark.parametrize(
    ("mode", "faults"),
    [("auto", ["--faults", "rank=2,step=20"]), pytest.param("neighbours", [], marks=pytest.mark.long)],
)
def test_a_middle_host_without_parity_is_rebuilt_from_its_neighbours(tmp_path, mode, faults):
    rebuild, output = lose_the_middle_host(tmp_path, "--recovery", mode, *faults)
    assert "can rebuild stage 1 from neighbours. The loss of stage 0, 2 needs a checkpoint" in output
    assert "NOT exact: stage 1 rebuilt from its neighbours" in output
    assert not rebuild["exact"]
    rebuilt, expected = checkfree(rebuild["resume_step"], 30)
    weights = load(tmp_path / "saved/step-00000030")
    torch.testing.assert_close(weights, expected, rtol=0, atol=1e-10)
    assert loss_with(weights) < loss_with(own_pipeline.plain_weights(rebuild["resume_step"])) < loss_with(rebuilt)


@pytest.mark.long
def test_under_auto_a_lost_stage_continues_with_its_own_weights_from_the_checkpoint(tmp_path):
    saved = train(tmp_path, "1F1B", 2, 1, 4)
    rebuild, output = lose_the_middle_host(tmp_path, "--recovery", "auto", "--resume", "latest")
    assert "NOT exact: stage 1 rebuilt from its weights in the checkpoint of step 4" in output

    def update(step, model, optimizer):
        optimizer.step()
        for name, parameter in model.named_parameters():
            if step == rebuild["resume_step"] and name.startswith(("layers.3", "layers.4", "layers.5")):
                parameter.data = saved[name].clone()
                del optimizer.state[parameter]

    expected = dict(own_pipeline.plain_weights(30, update))
    torch.testing.assert_close(load(tmp_path / "saved/step-00000030"), expected, rtol=0, atol=1e-10)


@pytest.mark.long
def test_the_loss_of_a_last_stage_on_another_host_is_recorded_through_a_kill(tmp_path):
    script = Path(jobs.__file__).parent / "scripts" / "last_stage_loss.py"
    with LoopbackJob(tmp_path, 2) as job:
        for host in range(2):
            job.start(host, "--nproc-per-node", "1", "--host-lease", "30", "--faults", "rank=1,step=6", str(script))
        assert job.wait([0, 1], 120) == [0, 0], job.output()
    computed = map(str.split, (tmp_path / "host1" / "losses").read_text().splitlines())
    recorded = open_run(str(tmp_path)).model.steps.recent[["step", "loss"]].tolist()
    assert dict(recorded) == {int(step): float(loss) for step, loss in computed}
