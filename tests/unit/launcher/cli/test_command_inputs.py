"""How the commands handle paths, files, limits, unused options and broken environments. No job is started."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.numpy import save_file

from holdfast.ckpt.formats.registry import open_any
from holdfast.ckpt.tensors import load
from holdfast.ckpt.universal.errors import CheckpointError, UsageError
from holdfast.launcher.cli import main
from holdfast.launcher.cli.arguments import job_options, parse_before_script, unused_run_options
from holdfast.launcher.cli.run import build_parser
from holdfast.proto.errors import ConfigError
from holdfast.runtime.protect.snapshot.checkpointing import CheckpointRequest
from holdfast.runtime.trainer.pipeline.executor import _tensors

from support import object_store
from support.synthetic_run import SyntheticRun

s3 = object_store.s3
ADVISE = "advise --hosts 8 --state 1G --step 10s"
JOB = "-- holdfast run train.py"
HOSTILE = "é\x1b]0;title\x07\x9b2J"
POINTER = "version https://git-lfs.github.com/spec/v1\noid sha256:00\nsize 1\n"


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    """A home folder with a model, a run and a trace, and an empty current folder."""
    for name in ("home/model", "here"):
        (tmp_path / name).mkdir(parents=True)
    made = tmp_path / "home"
    monkeypatch.setenv("HOME", str(made))
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    monkeypatch.chdir(tmp_path / "here")
    save_file({"a": np.ones(2, "f4"), HOSTILE: np.ones(2, "f4")}, made / "model/model.safetensors")
    run = SyntheticRun(made / "run")
    run.train(5)
    run.fail(1, back=1)
    run.train(2)
    (made / "trace.csv").write_text("1,kill,0\n2,slow,1,3\n")
    return made


def refusal(words, capsys, code=2):
    assert main(words.split(" ")) == code
    (line,) = capsys.readouterr().err.splitlines()
    return line


def run_arguments(words):
    return parse_before_script(build_parser(), [*words.split(), "train.py"])


@pytest.mark.parametrize(
    "words",
    ["ckpt convert ~/model ~/out", "ckpt merge ~/model ~/model --out=~/out", "export ~/run --csv=~/out"],
)
def test_a_tilde_is_the_home_folder(words, home):
    assert main(words.split()) == 0
    assert (home / "out").exists()
    assert not os.listdir()


@pytest.mark.parametrize(
    "words",
    [
        *("ckpt adopt {}", "ckpt adopt ~/model --out {}", "ckpt repair {}", "ckpt inspect ~/model --layout {}"),
        *("report {}", "report ~/run -o {}", "export ~/run --tensorboard {}", "top {}", "plan --costs {}"),
        *(f"chaos --json {{}} {JOB}", f"{ADVISE} --host-failures 1 --measured {{}}"),
    ],
)
def test_a_url_is_refused_where_a_local_path_is_needed(words, capsys, s3):
    line = refusal(words.format(f"{s3.root}/a"), capsys)
    assert "is a URL" in line
    assert f"{s3.root}/a" in line
    assert "hidden" not in refusal(words.format(f"s3://key:hidden/x@{s3.root.bucket}/a?signature=hidden"), capsys)
    assert not s3.requests
    assert not os.listdir()


@pytest.mark.parametrize("option", ["checkpoint-dir", "resume", "events", "log-dir", "rdzv-file", "preemption-file"])
def test_paths_of_run(option, home):
    name = option.replace("-", "_")
    assert getattr(run_arguments(f"--{option}=~/a"), name) == str(home / "a")
    assert getattr(run_arguments(f"--{option}=./latest"), name) == "./latest"
    with pytest.raises(ConfigError, match=f"--{option}: (.* is a URL|az:// URLs are not supported)"):
        run_arguments(f"--{option}=az://a")


@pytest.mark.usefixtures("s3")
def test_paths_of_the_python_api():
    assert load("~/model", names=["a"])["a"].tolist() == [1, 1]
    with pytest.raises(UsageError, match="hf:// URLs are not supported"):
        load("hf://someone/model")
    identity = type("Identity", (), {"checkpoints": "", "snapshots": True})()
    with pytest.raises(ConfigError, match=r"checkpoint_dir: .* is a URL"):
        CheckpointRequest(Path("s3://bucket/a")).applied_to(identity)
    assert not os.listdir()


def test_times_of_run_take_units():
    arguments = run_arguments("--host-wait 1h --stop-grace 250ms --lease-user 7.5 --checkpoint-grace 2min")
    options = job_options(arguments)
    assert (options.host_wait_s, options.limits.stop_grace_ns, options.limits.user_ns) == (3600, 25e7, 75e8)
    assert arguments.checkpoint_grace == 120


def test_files_that_people_edit_are_read_as_windows_saves_them(home, capsys, monkeypatch):
    def save(path, text):
        Path(path).write_text(text, "utf-8-sig", newline="\r\n")

    save("map.toml", '[layout]\notherwise = "keep"\n[[rule]]\nmatch = "a"\nto = "größe"\n')
    save(home / "model/config.json", '{"name": "größe"}\n')
    assert main(["ckpt", "convert", "~/model", "step-1", "--layout", "map.toml", "--allow-lossy"]) == 0
    save("latest", "step-1\n")
    assert "größe" in load(".")
    assert open_any(".").metadata["model_config"] == {"name": "größe"}

    monkeypatch.setattr("socket.gethostname", lambda: "gpu2")
    for text in ("# racks\ngpu1 a\nGPU2  zürich,1  # new\n", "Our racks;\nLabel;Host\na;gpu1\n;\nzürich,1 ; gpu2\n"):
        save("racks", text)
        assert job_options(run_arguments("--failure-domain racks")).domain == "zürich,1"

    save("costs", '{"Seconds": [1, 2],\n"by": "Zoë"}')
    save(home / "run/events.jsonl", (home / "run/events.jsonl").read_text())
    capsys.readouterr()
    assert main(["plan", "--costs", "costs", "--stages", "1", "--microbatches", "1", "--json"]) == 0
    assert main(["report", "~/run", "--json"]) == 0
    plan, report = map(json.loads, capsys.readouterr().out.splitlines())
    assert (plan["full"]["step_seconds"], report["recoveries"]) == (3, 1)


@pytest.mark.parametrize(("text", "said"), [("a 1\nb\n", "line 2"), ("b rack 2", "line 1"), ("a 1\n\na 2", "1 and 3")])
def test_a_bad_row_of_failure_domains_is_named(text, said, monkeypatch):
    monkeypatch.setattr("socket.gethostname", lambda: "a")
    Path("racks").write_text(text)
    with pytest.raises(ConfigError, match=said):
        job_options(run_arguments("--failure-domain racks"))


@pytest.mark.parametrize("verb", ["inspect", "verify"])
def test_git_lfs_pointers_in_a_holdfast_checkpoint_are_named(verb, capsys):
    assert main(["ckpt", "convert", "~/model", "copy"]) == 0
    for file in Path("copy").glob("weights/*"):
        file.write_text(POINTER)
    assert main(["ckpt", verb, "copy"]) == 1
    assert "Git LFS pointer" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("name", "words", "code"),
    [
        ("a", "plan --costs a", 2),
        ("a", f"chaos --trace a {JOB}", 2),
        ("a", "report a", 2),
        ("a", "ckpt inspect ~/model --layout a", 4),
        ("latest", "ckpt inspect .", 1),
    ],
)
def test_a_file_in_another_encoding_is_refused(name, words, code, home, capsys):
    Path(name).write_text((home / "run/events.jsonl").read_text(), "utf-16")
    line = refusal(words, capsys, code)
    assert "save it as UTF-8" in line
    assert re.search(rf"\b{name}\b", line)


def test_a_torn_line_of_a_record_is_reported(capsys):
    line = json.dumps({"event": "checkpoint_written", "seconds": 2, "bytes": 10**9})
    Path("record").write_text("\n".join([line, line[:30], line]))
    assert main(f"{ADVISE} --rank-failures 1 --measured record".split()) == 0
    assert "line 2 is incomplete" in capsys.readouterr().err


@pytest.mark.parametrize(
    "name", ["model.safetensors", "pytorch_model.bin", "model.safetensors.index.json", ".metadata"]
)
@pytest.mark.parametrize("given", ["clone", "clone/{}"])
def test_a_git_lfs_pointer_in_a_checkpoint_is_named(name, given, capsys):
    Path("clone").mkdir()
    Path("clone", name).write_text(POINTER)
    assert main(["ckpt", "inspect", given.format(name)]) != 0
    assert f"{name} is a Git LFS pointer" in capsys.readouterr().err
    with pytest.raises(CheckpointError, match="Git LFS pointer"):
        load(given.format(name))


@pytest.mark.parametrize(
    "words", ["plan --costs a", f"chaos --trace a {JOB}", "report a", "ckpt inspect ~/model --layout a"]
)
def test_a_git_lfs_pointer_in_place_of_a_text_file_is_named(words, capsys):
    Path("a").write_text(POINTER)
    assert "Git LFS pointer" in refusal(words, capsys, 4 if "layout" in words else 2)


@pytest.mark.parametrize(
    "words",
    [
        "plan --layers 2049 --stages 2",
        "plan --layers 8 --ranks 1000000000 --stages 2",
        "plan --layers 8 --stages 2 --replicas 1000000000",
        "plan --layers 8 --stages 2 --microbatches 1000000000000",
        "plan --layers 2000 --stages 2000",
        "plan --layers 1000 --stages 8 --replicas 1000",
        f"{ADVISE} --host-failures 1 --hosts 1000000000",
        f"{ADVISE} --host-failures 1 --repair 1h --layers 1000000",
        f"{ADVISE} --host-failures 1e9 --repair 1h --layers 200",
    ],
)
def test_a_request_beyond_a_limit_is_refused(words, capsys):
    assert "limit" in refusal(words, capsys)


@pytest.mark.parametrize(
    "text",
    [
        "a = " + "[" * 5000,
        "a" + ".a" * 100_000 + " = 1",
        "a = " + "9" * 5000,
        "#" * (2 << 20),
        '[[rule]]\nmatch = "{0}!"\nto = "{0}"'.format("".join(f"{{p{i}}}" for i in range(12))),
        '[[rule]]\nmatch = "a"\n[variables]\n' + "".join(f'v{i} = "$v{i}"\n' for i in range(5000)),
    ],
    ids=["brackets", "dots", "digits", "bytes", "placeholders", "variables"],
)
def test_a_mapping_file_beyond_a_limit_is_refused(text, capsys):
    Path("map.toml").write_text(text)
    line = refusal("ckpt inspect ~/model --layout map.toml", capsys, 4)
    assert any(word in line for word in ("limit", "nested"))


@pytest.mark.parametrize(
    ("words", "option"),
    [
        *(
            (f"chaos --trace ~/trace.csv {one} {JOB}", one)
            for one in ("--seed 0", "--kinds kill", "--burst 2", "--hold 9")
        ),
        *((f"chaos --count 0 {one} {JOB}", one) for one in ("--mtbf 1m", "--duration 1m", "--trace ~/trace.csv")),
        (f"chaos --speedup 2 {JOB}", "--speedup"),
        (f"chaos --kinds kill,hang --hold 1s {JOB}", "--hold"),
        (f"chaos --kinds fd-full --burst 2 {JOB}", "--burst"),
        *((f"{ADVISE} --host-failures 1 {one}", one) for one in ("--stages 2", "--layers 32", "--rank-recovery 1")),
        *((f"{ADVISE} --rank-failures 1 {one}", one) for one in ("--repair 1h", "--host-recovery 1")),
        (f"{ADVISE} --host-failures 1 --redundancy none --encode-rate 2", "--encode-rate"),
        ("plan --layers 8 --stages 2 --speeds 2=0.5", "--speeds"),
    ],
)
def test_an_option_without_effect_is_refused(words, option, capsys):
    assert f"{option.split()[0]} has no effect" in refusal(words, capsys)


@pytest.mark.parametrize(
    "words",
    [
        "export ~/run --csv a --trace ./a",
        "export ~/run --csv ~/run/events.jsonl",
        "report ~/run -o ~/run/events.jsonl",
        f"chaos --trace ~/trace.csv --json ~/trace.csv {JOB}",
    ],
)
def test_an_output_never_replaces_an_input_or_another_output(words, capsys):
    assert "would overwrite" in refusal(words, capsys)


@pytest.mark.parametrize(
    ("words", "hosts", "unused"),
    [
        ("--checkpoint-every 5", 1, ["--checkpoint-every"]),
        ("--checkpoint-every 5 --checkpoint-dir a", 1, []),
        ("--lost-host wait", 1, ["--lost-host"]),
        ("--lost-host wait", 2, []),
        ("--lost-host wait --join a:1", 1, []),
        ("--standbys 0 --preload a", 1, ["--preload"]),
        ("--recovery neighbours --snapshots on", 1, ["--snapshots"]),
        ("--standalone --master-port 1234 --rdzv-id a --node-rank 0", 1, []),
    ],
)
def test_run_describes_its_own_options_without_effect(words, hosts, unused):
    assert [line.split()[0] for line in unused_run_options(run_arguments(words), hosts)] == unused


def test_run_refuses_a_spare_that_would_never_find_its_job():
    with pytest.raises(ConfigError, match="--nnodes"):
        unused_run_options(run_arguments("--spare --rdzv-file a"), 1)


@pytest.mark.parametrize(
    "words",
    ["ckpt inspect ~/model --tensors", "ckpt inspect ~/model --tensors --json", "top ~/run", "report {}", "plan --{}"],
)
def test_terminal_escapes_in_users_text_are_neutralised(words, home, capsys):
    events = home / "run/events.jsonl"
    events.write_text(
        "".join(json.dumps(json.loads(line) | {"job": HOSTILE}) + "\n" for line in events.read_text().splitlines())
    )
    main(words.format(HOSTILE).split())
    shown = "".join(capsys.readouterr())
    assert "0;title" in shown
    assert not set(shown) & set("\x1b\x07\x9b")


def command(words, **options):
    environment = os.environ | {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    return subprocess.run([sys.executable, "-m", "holdfast", *words.split()], env=environment, timeout=300, **options)


@pytest.mark.job
@pytest.mark.parametrize(
    ("words", "code"),
    [("plan --help", 0), ("top ~/run", 0), ("export ~/run --csv /dev/stdout", 0), ("ckpt diff ~/model other", 1)],
)
def test_a_closed_pipe_changes_neither_exit_code_nor_messages(words, code):
    Path("other").mkdir()
    save_file({"a": np.zeros(2, "f4")}, "other/model.safetensors")
    reading, writing = os.pipe()
    os.close(reading)
    with open(writing) as pipe:
        done = command(words, stdout=pipe, stderr=subprocess.PIPE, text=True)
    assert (done.returncode, done.stderr.replace("wrote /dev/stdout\n", "")) == (code, "")


def test_a_full_disk_under_stdout_is_an_error():
    with open("/dev/full", "w") as full:
        done = command("version", stdout=full, stderr=subprocess.PIPE, text=True)
    assert (done.returncode, done.stderr) == (1, "holdfast: error: No space left on device\n")


@pytest.mark.job
def test_an_ascii_locale_gets_ascii():
    for words in ("top --help", "top ~/run"):
        assert command(words, capture_output=True, check=True).stdout.isascii()
    listed = json.loads(command("ckpt inspect ~/model --tensors --json", capture_output=True, check=True).stdout)
    assert json.dumps(HOSTILE) in json.dumps(listed)


@pytest.mark.parametrize(
    ("value", "said"),
    [
        ((torch.ones(1), torch.ones(1), None), "a tuple with None at index 2"),
        ([3], "a list with builtins.int at index 0"),
        ((torch.ones(1), (torch.ones(1),)), "a tuple with a nested tuple at index 1"),
        ((), "an empty tuple"),
        (None, "None"),
    ],
)
def test_what_a_layer_cannot_pass_on_is_named(value, said):
    with pytest.raises(ConfigError, match=f"got {said} from layer 3"):
        _tensors(value, "layer 3")
