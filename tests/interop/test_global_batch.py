"""Without any option, each step on any number of ranks is that of torchrun's job on the original number."""

import importlib.util
import json
import sys
from contextlib import ExitStack
from functools import cache
from itertools import groupby
from pathlib import Path
from unittest import mock

import pytest
import torch

from holdfast.proto.global_batch import GlobalBatch
from holdfast.runtime.protect.frameworks.transformers import global_batch

from long.host_losses import come_back, count, is_protected, leader
from support import jobs, stacks
from support.hosts import Hosts, start_job, wait_for

pytestmark = pytest.mark.slow("jobs of a framework on several numbers of ranks")
long = pytest.mark.long
SCRIPT = Path(__file__).parent / "fixtures" / "kept_batch.py"
IMAGES = {
    "transformers": stacks.TRANSFORMERS,
    "trl": stacks.TRANSFORMERS,
    "lightning": stacks.LIGHTNING,
    "own": stacks.SHARDED,
}
RESUMES = ("--checkpoint-dir", "saved", "--resume", "latest")


def steps_of(ended):
    assert ended.code == 0, ended.err
    return [json.loads(line.partition("STEP ")[2]) for line in ended.out.splitlines() if "STEP {" in line]


@pytest.fixture(scope="module")
def torchrun(tmp_path_factory):
    @cache
    def steps(way, ranks, *settings):
        if way == "trl" and importlib.util.find_spec("trl") is None:
            pytest.skip("trl is not installed: make test-interop")
        command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", str(ranks)]
        command += [str(SCRIPT), way, *settings]
        return steps_of(jobs.execute(tmp_path_factory.mktemp(way), command, env=stacks.environment(IMAGES[way])))

    return steps


def launch(folder, way, ranks, *settings, options=RESUMES, faults=None):
    options = (*["--protect"] * (way != "own"), *options)
    variables = stacks.environment(IMAGES[way])
    return jobs.job(
        folder, ranks, SCRIPT, way, *settings, options=options, faults=faults, env=variables, keeps_batch=True
    )


def check(found, expected, sizes, *, same_microbatches=True):
    """A step that a recovery has repeated is compared each time."""
    assert [ranks for ranks, _ in groupby(step["ranks"] for step in found)] == sizes
    assert {step["step"] for step in found} == {step["step"] for step in expected}
    for step in found:
        original = expected[step["step"] - 1]
        if same_microbatches:
            assert step["microbatches"] == original["microbatches"], step
        samples = [sorted(at for microbatch in one["microbatches"] for at in microbatch) for one in (step, original)]
        assert samples[0] == samples[1], step
        assert step["rate"] == original["rate"], step
        assert step["loss"] == pytest.approx(original["loss"], rel=1e-5), step
        assert step["weights"] == pytest.approx(original["weights"], rel=1e-5), step


def test_a_job_that_loses_a_rank_in_its_first_epoch_keeps_every_step(torchrun, tmp_path):
    """Accelerate repeats three samples for two ranks, and none for one."""
    faults = ["rank=1,step=1,at=commit,kind=gone"]
    ended = launch(tmp_path, "transformers", 2, "samples=17", options=("--min-ranks", "1"), faults=faults)
    check(steps_of(ended), torchrun("transformers", 2, "samples=17"), [2, 1])


def no_sync_calls(folder, batch):
    """Train for one step on one rank, and count the Trainer's calls of Accelerate's no_sync()."""
    from accelerate import Accelerator
    from transformers import Trainer, TrainingArguments

    class Model(torch.nn.Linear):
        def forward(self, inputs):
            return {"loss": super().forward(inputs).sum()}

    options = {"gradient_accumulation_steps": batch.accumulation, "per_device_train_batch_size": 1, "max_steps": 1}
    arguments = TrainingArguments(folder, use_cpu=True, report_to=[], save_strategy="no", **options)
    trainer = Trainer(Model(1, 1), arguments, train_dataset=[{"inputs": torch.ones(1)}] * 8)
    before = dict(trainer.accelerator.gradient_state.plugin_kwargs)
    with ExitStack() as undo:
        spy = undo.enter_context(mock.patch.object(Accelerator, "no_sync", autospec=True))
        undo.enter_context(mock.patch.object(global_batch, "of_next_training", return_value=batch))
        global_batch.KeptBatch(trainer, undo)
        trainer.train()
    assert trainer.accelerator.gradient_state.plugin_kwargs == before
    assert "no_sync" not in vars(trainer.accelerator)
    return spy.call_count


@pytest.mark.parametrize(
    ("ranks", "accumulation", "is_fsdp2", "calls"),
    [
        pytest.param(4, 1, True, 0, id="FSDP2"),
        pytest.param(4, 1, False, 3, id="DDP"),
        pytest.param(2, 2, True, 3, id="a job that has accumulated"),
        pytest.param(1, 4, True, 3, id="a job on all of its ranks"),
    ],
)
def test_only_fsdp2_that_did_not_accumulate_reduces_each_microbatch(ranks, accumulation, is_fsdp2, calls, tmp_path):
    """Accelerate cannot run FSDP2 on CPUs. tests/gpu/test_sharded_frameworks.py has the real job."""
    with mock.patch.object(global_batch, "uses_fsdp2", return_value=is_fsdp2):
        assert no_sync_calls(tmp_path, GlobalBatch(ranks=ranks, accumulation=accumulation)) == calls


@long
@pytest.mark.parametrize("way", ["transformers", "trl", "lightning"])
def test_launches_on_4_2_1_and_4_ranks_have_the_steps_of_torchrun_on_four(way, torchrun, tmp_path):
    """The second launch ends with an epoch, and three ranks are refused."""
    expected = torchrun(way, 4)
    assert [len(step["microbatches"]) for step in expected] == ([8] * 7 + [4]) * 2
    found = steps_of(launch(tmp_path, way, 4, "stop=3"))
    found += steps_of(launch(tmp_path, way, 2, "stop=8"))
    refused = launch(tmp_path, way, 3)
    assert refused.code == 2, refused.err
    assert "3 ranks cannot share the 8 microbatches of a step equally: use 1, 2 or 4 ranks" in refused.errors[0]
    found += steps_of(launch(tmp_path, way, 1, "stop=11", faults=["rank=0,step=10,at=commit,kind=kill"]))
    found += steps_of(launch(tmp_path, way, 4))
    check(found, expected, [4, 2, 1, 4])


@long
@pytest.mark.parametrize("way", ["transformers", "lightning"])
def test_an_elastic_job_on_4_2_1_and_4_ranks_has_the_steps_of_torchrun_on_four(way, torchrun, tmp_path):
    """Three ranks are left after the first drain."""
    ended = launch(tmp_path, way, 4, "resize=1", options=("--min-ranks", "1"))
    check(steps_of(ended), torchrun(way, 4), [4, 2, 1, 4])


@long
def test_an_elastic_job_that_resumes_on_three_ranks_uses_two_and_then_one(torchrun, tmp_path):
    """The loader has workers. The one rank trains the last step of both epochs."""
    found = steps_of(launch(tmp_path, "lightning", 4, "stop=2", "workers=1"))
    faults = ["rank=1,step=4,at=commit,kind=gone", "rank=1,step=6,at=commit,kind=gone"]
    options = (*RESUMES, "--min-ranks", "1")
    found += steps_of(launch(tmp_path, "lightning", 3, "workers=1", options=options, faults=faults))
    check(found, torchrun("lightning", 4), [4, 2, 1])


@long
def test_a_job_grows_beyond_its_original_ranks_and_drops_the_samples_that_they_dropped(torchrun, tmp_path):
    settings = ("samples=27", 'arguments={"dataloader_drop_last": true}')
    found = steps_of(launch(tmp_path, "transformers", 2, *settings, "stop=1"))
    found += steps_of(launch(tmp_path, "transformers", 4, *settings))
    check(found, torchrun("transformers", 2, *settings), [2, 4])


@long
@pytest.mark.usefixtures("deepspeed")
def test_zero_2_keeps_every_step(torchrun, tmp_path):
    config = dict.fromkeys(
        ("train_batch_size", "train_micro_batch_size_per_gpu", "gradient_accumulation_steps"), "auto"
    )
    config |= {"zero_optimization": {"stage": 2}, "gradient_clipping": "auto"}
    settings = ("samples=33", f"arguments={json.dumps({'deepspeed': config, 'use_cpu': False})}")
    found = steps_of(launch(tmp_path, "transformers", 4, *settings, "stop=1"))
    found += steps_of(launch(tmp_path, "transformers", 2, *settings))
    check(found, torchrun("transformers", 4, *settings), [4, 2])


@long
def test_an_own_loop_reads_its_accumulation_from_the_run(torchrun, tmp_path):
    """Its loader is left alone, so the ranks form other microbatches of a step's samples."""
    faults = ["rank=3,step=6,at=commit,kind=gone"]
    ended = launch(tmp_path, "own", 4, "samples=96", options=("--min-ranks", "1"), faults=faults)
    check(steps_of(ended), torchrun("own", 4, "samples=96"), [4, 2], same_microbatches=False)


@long
@pytest.mark.skipif(Hosts.available() is not None, reason=f"no namespaces: {Hosts.available()}")
def test_a_sharded_job_leaves_a_host_idle_while_another_is_lost(torchrun):
    with Hosts(4) as hosts:
        options = ["--host-lease", "15", "--lease-min", "10", "--keep-global-batch", "--min-ranks", "1"]
        arguments = ["own", "samples=1920", f"hurry={hosts.folder / 'hurry'}"]
        job = start_job(hosts, SCRIPT, arguments, options=options, env={"HOLDFAST_TOKEN": "test"}, out=False)
        wait_for(lambda: is_protected(job), jobs.DEADLINE_S, "parity")
        hosts[1].kill()
        wait_for(lambda: count(job, "placement") == 2 and is_protected(job), jobs.DEADLINE_S, "parity of two ranks")
        come_back(job, 1, leader(job, (1,)))
        wait_for(lambda: count(job, "placement") == 3 and is_protected(job), jobs.DEADLINE_S, "parity of four ranks")
        (hosts.folder / "hurry").touch()
        ended = job.wait(jobs.DEADLINE_S)
    check(steps_of(ended), torchrun("own", 4, "samples=1920"), [4, 2, 4], same_microbatches=False)


@long
@pytest.mark.parametrize(
    ("way", "arguments", "reason"),
    [
        ("transformers", {"train_sampling_strategy": "group_by_length"}, "the order of a LengthGroupedSampler"),
        ("lightning", {"limit_train_batches": 5}, "limit_train_batches counts the batches of one rank"),
        ("lightning", {}, "use a DistributedSampler, even on one rank"),
    ],
)
def test_the_option_refuses_a_training_that_cannot_keep_its_samples_at_its_start(way, arguments, reason, tmp_path):
    ended = launch(tmp_path, way, 1, f"arguments={json.dumps(arguments)}", options=["--keep-global-batch"])
    assert (ended.code, "STEP" in ended.out) == (2, False), ended.err
    assert reason in ended.errors[0]


@long
def test_a_launch_that_cannot_keep_the_batch_is_refused_unless_the_script_keeps_it_or_the_user_allows_that(tmp_path):
    def grouped(ranks, stop, *options, size=2):
        arguments = {"train_sampling_strategy": "group_by_length", "per_device_train_batch_size": size}
        settings = f"arguments={json.dumps(arguments)}", f"stop={stop}"
        return launch(tmp_path, "transformers", ranks, *settings, options=(*RESUMES, *options))

    def samples(ended):
        return [(step["step"], sum(map(len, step["microbatches"]))) for step in steps_of(ended)]

    assert samples(grouped(2, 1)) == [(1, 8)]
    refused = grouped(1, 2)
    assert (refused.code, "STEP" in refused.out) == (2, False), refused.err
    for part in ("0.5 times its samples", "the order of a LengthGroupedSampler", "pass --no-keep-global-batch"):
        assert part in refused.errors[0]
    assert samples(grouped(1, 2, size=4)) == [(2, 8)]
    assert samples(grouped(2, 3, "--no-keep-global-batch", size=4)) == [(3, 16)]
