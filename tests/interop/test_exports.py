"""The model folders of --export-dir equal those that transformers saves, also after kills during an export."""

import contextlib
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
import torch
from safetensors.torch import load_file

from support import stacks, warm
from support.jobs import DEADLINE_S
from support.waiting import wait_for

pytestmark = pytest.mark.slow("jobs that import the frameworks")
SCRIPT = Path(__file__).parent / "exported" / "exported.py"
STEPS = (2, 4, 6)
NAMES = [f"step-{step:08d}" for step in STEPS]
OF_TRAINING = {"training_args.bin", "trainer_state.json", "README.md"}


@contextlib.contextmanager
def launch(folder, kind, *options, ranks=2, **variables):
    command = [sys.executable, "-m", "holdfast.launcher.cli", "run", f"--nproc-per-node={ranks}", "--protect"]
    command += ["--checkpoint-dir=run", "--checkpoint-every=2", "--checkpoint-keep=1", "--resume=latest"]
    command += ["--export-dir=models", *options, str(SCRIPT), kind]
    environment = stacks.environment(stacks.TRANSFORMERS, SCRIPT.parent) | variables
    with open(folder / "log", "a") as file:
        process = warm.Popen(command, cwd=folder, env=environment, stdin=subprocess.DEVNULL, stdout=file, stderr=file)
    try:
        yield process
    finally:
        process.terminate()


def log(folder):
    return (folder / "log").read_text()


def finish(process, folder):
    assert process.wait(DEADLINE_S) == 0, log(folder)
    assert sorted(os.listdir(folder / "models")) == NAMES, log(folder)
    assert [path.name for path in folder.glob("run/step-*")] == NAMES[-1:]
    assert "warning: could not" not in log(folder)
    for step, name in zip(STEPS, NAMES, strict=True):
        assert_same(folder / "models" / name, folder / "own" / f"checkpoint-{step}")


def files_of(folder):
    names = {path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_file()}
    return {name for name in names - OF_TRAINING if not name.startswith(".holdfast/")}


def assert_same(exported, own):
    from transformers import AutoModelForCausalLM, AutoTokenizer

    assert files_of(exported) == files_of(own) | {"generation_config.json"}, "PEFT omits that file"
    for name in files_of(own):
        if name.endswith(".safetensors"):
            torch.testing.assert_close(load_file(exported / name), load_file(own / name), rtol=0, atol=0)
        elif name.endswith(".json"):
            assert json.loads((exported / name).read_text()) == json.loads((own / name).read_text()), name
        else:
            assert (exported / name).read_bytes() == (own / name).read_bytes(), name
    chat = [{"role": "user", "content": "w5 w9 w7"}]
    batch = AutoTokenizer.from_pretrained(exported).apply_chat_template(chat, return_tensors="pt", return_dict=True)
    assert batch["input_ids"][0, :3].tolist() == [5, 9, 7]
    ours, theirs = (AutoModelForCausalLM.from_pretrained(path)(batch["input_ids"]).logits for path in (exported, own))
    assert torch.equal(ours, theirs)


def held_saver(process, folder):
    """Wait until an export is complete but for its rename, and return the saver."""
    held = folder / "held"
    pid = wait_for(lambda: held.exists() and held.read_text(), DEADLINE_S, lambda: log(folder), process=process)
    return psutil.Process(int(pid))


def await_checkpoint(process, folder, name):
    wait_for((folder / "run" / name / "COMMIT").exists, DEADLINE_S, lambda: log(folder), process=process)


def has_coordinator(launcher):
    for child in launcher.children():
        with contextlib.suppress(psutil.NoSuchProcess):  # Exited standbys may stay zombies until the launcher ends.
            if "coordinator" in " ".join(child.cmdline()):
                return True
    return False


def kill(processes):
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.suspend()
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()


def test_folders_are_complete_after_the_loss_of_a_rank_and_of_the_saver_during_an_export(tmp_path):
    (hold := tmp_path / f"hold-{NAMES[0]}").touch()
    with launch(tmp_path, "ddp", *stacks.kills(3, rank=0)) as process:
        await_checkpoint(process, tmp_path, NAMES[-1])
        saver = held_saver(process, tmp_path)
        assert not list(tmp_path.glob("models/step-*"))
        kill([saver, *saver.children()])
        hold.unlink()
        finish(process, tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("stop", ["kill", "signal"])
def test_a_new_launch_without_the_tokenizer_completes_the_folders_of_an_interrupted_job(stop, tmp_path):
    (hold := tmp_path / f"hold-{NAMES[0]}").touch()
    with launch(tmp_path, "ddp", "--faults=rank=0,step=5,at=commit,kind=hang") as process:
        await_checkpoint(process, tmp_path, NAMES[1])
        held_saver(process, tmp_path)
        launcher = psutil.Process(process.pid)
        if stop == "kill":
            kill([launcher, *launcher.children(recursive=True)])
        else:
            launcher.send_signal(signal.SIGTERM)
        assert process.wait(DEADLINE_S) != 0
    assert [name.startswith(".") for name in os.listdir(tmp_path / "models")] == [True] * (stop == "kill")
    hold.unlink()
    with launch(tmp_path, "ddp", NO_TOKENIZER="1") as process:
        assert process.wait(DEADLINE_S) == 0, log(tmp_path)
    for name in files_of(tmp_path / "own/checkpoint-2") - files_of(tmp_path / "own/checkpoint-6"):
        (tmp_path / "own/checkpoint-6" / name).write_bytes((tmp_path / "own/checkpoint-2" / name).read_bytes())
    assert not list(tmp_path.glob("models/.*"))
    for step, name in zip(STEPS, NAMES, strict=True):
        assert_same(tmp_path / "models" / name, tmp_path / "own" / f"checkpoint-{step}")


@pytest.mark.long
@pytest.mark.parametrize("stop", ["kill the saver", "signal"])
def test_a_finished_job_waits_for_its_last_folder_unless_it_gets_a_signal(stop, tmp_path):
    (hold := tmp_path / f"hold-{NAMES[-1]}").touch()
    with launch(tmp_path, "ddp") as process:
        saver = held_saver(process, tmp_path)
        wait_for(lambda: not has_coordinator(saver.parent()), DEADLINE_S, "the job's end")
        if stop == "signal":
            process.terminate()
            assert process.wait(DEADLINE_S) == 75, log(tmp_path)
            assert "the next launch completes" in log(tmp_path)
            assert "not written" not in log(tmp_path)
            assert not (tmp_path / "models" / NAMES[-1]).exists()
        else:
            kill([saver, *saver.children()])
        hold.unlink()
        process.wait(DEADLINE_S)
    with launch(tmp_path, "ddp") if stop == "signal" else contextlib.nullcontext(process) as process:
        finish(process, tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["fsdp2", "zero3", "lora", "experts", "pipeline", "processor"])
def test_folders_equal_those_of_transformers(kind, tmp_path, monkeypatch, request):
    if kind == "zero3":
        request.getfixturevalue("deepspeed")
    if kind == "lora":
        from transformers import LlamaConfig, LlamaForCausalLM

        sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
        LlamaForCausalLM(LlamaConfig(vocab_size=66, **sizes)).save_pretrained(tmp_path / "base")
        monkeypatch.chdir(tmp_path)
    with launch(tmp_path, kind) as process:
        finish(process, tmp_path)
