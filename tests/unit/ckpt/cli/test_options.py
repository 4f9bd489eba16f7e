"""No option of `holdfast ckpt` is ignored.

Each verb runs in each of its modes, with and without each option that its parser has. The option must change what
happens, or be refused by name. A new verb needs an entry in MODES and a new option one in OPTIONS, or these tests fail.
CI runs the first mode of each verb.
"""

import importlib
import itertools
import os
import re
import shutil
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import pytest
import torch
from safetensors.torch import save_file

from holdfast.ckpt.cli import main
from holdfast.ckpt.cli.app import VERBS
from holdfast.ckpt.cli.arguments import make_parser
from holdfast.ckpt.universal import layout
from holdfast.ckpt.universal.model import ParamGroup, TensorState
from holdfast.ckpt.universal.read import Reader
from holdfast.ckpt.universal.write.staging import WriteOptions
from holdfast.ckpt.universal.write.writer import Details, Writer

A, B, C = (f"run/step-{step}" for step in (1, 2, 3))
MERGE = f"{A} {B} {C} --out out --int-policy max"
MODES = {
    "inspect": [A, f"{A} --layout map.toml"],
    "verify": ["broken", "broken --quick", "broken --sample 0.5 --json"],
    "adopt": ["folder", "folder --digest"],
    "convert": [f"{A} out", f"{A} out --to hf --allow-lossy", f"{A} out --layout map.toml", "folder out"],
    "reshard": [f"{A} out --to holdfast", f"{A} out --to torch --allow-lossy", "folder out --to accelerate"],
    "export": [f"{A} out", f"{A} out --dtype bf16 --allow-lossy", f"{A} out --layout map.toml"],
    "slice": [f"{A} --rank 0 --world 2 --out out", f"{A} --rank 0 --world 2 --out out --layout map.toml"],
    "diff": [f"{A} larger", f"{A} larger --layout map.toml"],
    "merge": [
        MERGE,
        f"{MERGE} --to hf",
        f"{MERGE} --layout map.toml",
        f"{MERGE} --weights explicit --values 3,1,1",
        f"{MERGE} --weights ema",
        f"{MERGE} --weights last-k --k 1",
        f"{MERGE} --weights step-power",
        f"{MERGE} --weights loss-exp --metric step",
        f"{MERGE} --weights score-power --values 3,1,1",
    ],
    "rollback": ["experiment 1"],
    "repair": ["broken", f"broken --from {A}"],
    "prune": [
        f"{A} out",
        f"{A} out --to hf --allow-lossy",
        f"{A} out --layout map.toml",
        "run --keep-last 1",
        "run --keep-last 1 --keep-best 1 --metric step",
    ],
}
OPTIONS = {
    **dict.fromkeys(["--json", "--no-progress", "--dry-run", "--resume", "--allow-lossy", "--no-sync"], ""),
    **dict.fromkeys(["--no-verify", "--archive", "--tile", "--tensors", "--quick", "--full", "--digest"], ""),
    **dict.fromkeys(["--masters", "--weights-only", "--tensors-only", "--common", "--all", "--maximize"], ""),
    "--drop-modules": "",
    "--undo": "",
    "--skip-steps": "5:6",
    "--abs": "100",
    "--best": "max",
    "--beta": "0.3",
    "--dim": "1",
    "--drop": "masters",
    "--dtype": "fp32",
    "--evaluate": "false",
    "--from": A,
    "--int-policy": "min",
    "--jobs": "3",
    "--k": "2",
    "--keep-best": "2",
    "--keep-last": "2",
    "--layout": "rename.toml",
    "--max-memory": "1K",
    "--metric": "loss",
    "--module": "absent",
    "--moments": "average",
    "--out": "elsewhere",
    "--param-names": "names.txt",
    "--penalty": "3",
    "--rank": "1",
    "--sample": "0.9",
    "--seed": "5",
    "--set": "by=4",
    "--shard-size": "40",
    "--states": "all",
    "--to": "dcp",
    "--transformers": "4.51",
    "--ulp": "1000000000",
    "--values": "1,5,2",
    "--weights": "step-exp",
    "--world": "4",
}
"""A value for each option that differs from its default and from those in MODES."""
HONOURED_IDLY = {"--allow-lossy", "--drop-modules", "--no-progress", "--no-verify", "--full"}
"""Permissions and defaults, which are satisfied even if nothing is lost, drawn or checksummed."""
NOTHING_TO_ACT_ON = {
    ("reshard", "folder out --to accelerate", "--param-names"): "checked, and the states keep their numbers anyway",
    ("prune", f"{A} out --to hf --allow-lossy", "--drop"): "the target has no room for what would be dropped",
}

PAD = """
[layout]
name = "pad"
otherwise = "keep"
[variables]
by = 2
[[rule]]
match = "w"
to = "w"
op = "pad"
axis = 0
size = 4
padded = "4 + $by"
"""
RENAME = '[layout]\nname = "rename"\notherwise = "keep"\n[[rule]]\nmatch = "v"\nto = "u"\n'


def save(target, step, loss, extra=()):
    generator = torch.Generator().manual_seed(step)
    tensors = {("count", "buffer"): torch.tensor(step)} | {(name, "buffer"): torch.ones(1) for name in ("same", *extra)}
    for name in ("v", "w"):
        master = torch.rand(4, 4, generator=generator)
        tensors |= {(name, "fp32"): master, (name, "weight"): master.half(), (name, "exp_avg"): master / 8}
    dtypes = {torch.float32: "F32", torch.float16: "F16", torch.int64: "I64"}
    roles = {"buffer": "buffer", "exp_avg": "optim"}
    with Writer(target, WriteOptions(fsync=False)) as writer:
        writer.begin(
            TensorState(*key, dtypes[t.dtype], tuple(t.shape), role=roles.get(key[1], "param"))
            for key, t in tensors.items()
        )
        for key, tensor in tensors.items():
            writer.put(*key, tensor.numpy().tobytes())
        groups, steps = (ParamGroup(0, {"lr": 0.1}, ("v", "w")),), {"v": step, "w": step}
        writer.commit(Details(metadata={"trainer": {"step": step, "loss": loss}}, groups=groups, steps=steps))


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    root = tmp_path_factory.mktemp("inputs")
    (root / "run").mkdir()
    for step, loss in ((1, 3.0), (2, 1.0), (3, 2.0)):
        save(root / "run" / f"step-{step}", step, loss)
    (root / "experiment").mkdir()
    shutil.copytree(root / A, root / "experiment/step-00000001")
    save(root / "larger", 4, 1.0, ["extra"])
    shutil.copytree(root / A, root / "broken")
    for path in (root / "broken" / "optim").glob("exp_avg*"):
        data = path.read_bytes()
        path.write_bytes(data[:-128] + bytes(128))
    (root / "folder").mkdir()
    weights = {name: torch.nn.Parameter(torch.ones(4, 4)) for name in ("v", "w")}
    optimizer = torch.optim.SGD(weights.values(), lr=0.1, momentum=0.9)
    sum(weight.sum() for weight in weights.values()).backward()
    optimizer.step()
    save_file(weights, root / "folder" / "model.safetensors")
    torch.save(optimizer.state_dict(), root / "folder" / "optimizer.bin")
    for name, text in (("map.toml", PAD), ("rename.toml", RENAME), ("names.txt", "w\nv\n")):
        (root / name).write_text(text)
    return root


def options_of(verb):
    parser = make_parser(verb, "", "")
    importlib.import_module(f"holdfast.ckpt.cli.{VERBS[verb][0]}").add(parser)
    return [flag for action in parser._actions for flag in action.option_strings if flag not in ("-h", "--help")]


def toggled(argv, option):
    """`argv` with the option added, or with another value, or without it if it is a flag that is already there."""
    value = OPTIONS[option].split()
    if option not in argv or option == "--layout":
        return [*argv, option, *value]
    at = argv.index(option)
    return [*argv[:at], *([option, *value] if value else []), *argv[at + 1 + len(value) :]]


def observe(verb, argv, inputs, folder, capsys):
    """Record a command's exit code, files and output, and its use of threads, disk and digests."""
    shutil.copytree(inputs, folder)
    spies = [
        mock.patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))
        for owner, name in ((ThreadPoolExecutor, "__init__"), (Writer, "begin"), (Reader, "_check"))
    ]
    started = mock.patch.object(threading.Thread, "start", autospec=True, side_effect=threading.Thread.start)
    with pytest.MonkeyPatch.context() as patch, spies[0] as pools, spies[1] as begun, spies[2] as checks:
        patch.chdir(folder)
        patch.setattr(os, "urandom", bytes)  # the same ids in every run
        patch.setattr(sys.stderr, "isatty", lambda: True)
        patch.setattr(layout, "TILE_BYTES_MIN", 16)
        with mock.patch.object(os, "fsync") as syncs, started as threads:
            code = main([verb, *argv])
    out, err = capsys.readouterr()
    files = {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    shutil.rmtree(folder)
    writes = verb not in ("inspect", "verify", "diff")
    return err, {
        "code": code,
        "files": files,
        # output that merely mentions an option does not count as an effect on a write
        "printed": out.startswith("{") if writes else out,
        "threads": {call.args[1] for call in pools.call_args_list},
        "resumable": [call.args[0].options.resume for call in begun.call_args_list],
        "verified": checks.called,
        "synced": syncs.called,
        "progress": any(call.args[0].name == "checkpoint-progress" for call in threads.call_args_list),
    }


def test_every_verb_and_option_is_covered():
    assert set(MODES) == set(VERBS)
    assert set(OPTIONS) == {option for verb in VERBS for option in options_of(verb)}


@pytest.mark.parametrize(
    ("verb", "mode"),
    [
        pytest.param(verb, mode, marks=pytest.mark.long if index else ())
        for verb, modes in MODES.items()
        for index, mode in enumerate(modes)
    ],
)
def test_each_option_has_an_effect_or_is_refused(verb, mode, inputs, tmp_path, capsys):
    err, plain = observe(verb, mode.split(), inputs, tmp_path / "work", capsys)
    assert plain["code"] in ((0, 1) if verb in ("verify", "diff", "repair") else (0,)), err
    ignored = []
    for option in set(options_of(verb)) - HONOURED_IDLY:
        argv = toggled(mode.split(), option)
        err, found = observe(verb, argv, inputs, tmp_path / "work", capsys)
        if found == plain and argv != mode.split() and (verb, mode, option) not in NOTHING_TO_ACT_ON:
            ignored.append(option)
        if "has no effect" in err:
            assert (found["code"], err.count("\n")) == (2, 1), err
            assert re.search(r"--[a-z-]+", err)[0] in argv
            assert found["files"].keys() == {str(p.relative_to(inputs)) for p in inputs.rglob("*") if p.is_file()}
    assert ignored == []


@pytest.mark.parametrize(
    ("command", "option"),
    [
        (f"convert {A} out --to hf", "--allow-lossy"),
        (f"reshard {A} out --to torch", "--allow-lossy"),
        (f"export {A} out --dtype bf16", "--allow-lossy"),
        (f"merge {MERGE} --to hf:dtype=bf16", "--allow-lossy"),
        (f"prune {A} out --to hf", "--allow-lossy"),
        *itertools.product(
            [
                f"{verb} {MODES[verb][0]}"
                for verb in ("convert", "reshard", "export", "slice", "diff", "merge", "prune")
            ],
            ["--no-verify", "--no-progress"],
        ),
        ("verify broken", "--no-progress"),
        ("adopt folder --digest", "--no-progress"),
    ],
)
def test_a_permission_takes_effect_when_it_is_needed(command, option, inputs, tmp_path, capsys):
    verb, *argv = command.split()
    without, given = (observe(verb, one, inputs, tmp_path / "work", capsys)[1] for one in (argv, [*argv, option]))
    assert without != given


@pytest.mark.parametrize(
    ("command", "said"),
    [
        (f"prune {A} out --drop optimizer --drop=masters", "--drop optimizer has no effect: --drop masters replaces"),
        (f"inspect {A} --layout map.toml --set by=1 --set by=2", "--set by=1 has no effect"),
        (f"merge {MERGE} --beta=0.9", "--beta has no effect without --weights ema"),
        (f"prune {A} out --drop masters,optimizer --tile", "--tile has no effect"),
        (f"prune {A} out --drop rng", "--drop rng has no effect"),
        ("prune run --keep-last 1 --keep-best 1 --metric los", "one of loss, step"),
        ("prune run --keep-last 1 --allow-lossy", "--allow-lossy has no effect with --keep-last"),
        ("merge folder folder --out out --masters", "no float32 master copies"),
    ],
)
def test_a_refusal_names_the_option_and_the_reason(command, said, inputs, tmp_path, capsys):
    verb, *argv = command.split()
    err, found = observe(verb, argv, inputs, tmp_path / "work", capsys)
    assert found["code"] == 2
    assert said in err
    assert {str(Path(name).parent) for name in found["files"]} >= {A, B, C}
