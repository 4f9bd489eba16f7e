"""A greedy soup has the members and weights of a plain loop, and a search that stops loses no score."""

import json
import math
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file

from holdfast.ckpt.cli import main
from holdfast.ckpt.formats import open_any
from holdfast.ckpt.universal.tools.greedy import search

SCORE = """
import os, struct, sys
with open("calls", "a") as calls:
    calls.write("x")
if os.path.getsize("calls") == 8 and os.path.exists("stop"):
    if os.path.getsize("stop"):
        os.kill(os.getppid(), 9)
    sys.exit("out of memory")
[name] = [name for name in os.listdir(sys.argv[1]) if name.endswith(".safetensors")]
data = open(f"{sys.argv[1]}/{name}", "rb").read()
if b"BF16" in data:
    data = b"".join(bytes(2) + half for half in struct.unpack("2s2s2s", data[-6:]))
print("loaded", sum(value**2 for value in struct.unpack("3f", data[-12:])), sep="\\n")
"""
COMMAND = f"{shlex.quote(sys.executable)} -IS score.py {{}}"
POINTS = {"a": (1.1, 0.2), "b": (-0.7, 1.3), "c": (1.2, 0.3), "d": (-0.3, -1.9), "e": (90, 70), "f": (math.nan, 0)}
NAME = "base_model.layer.lora_A.weight"


@pytest.fixture
def runs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("score.py").write_text(SCORE)
    weights = {name: torch.tensor([*point, 0.0]) for name, point in POINTS.items()}
    for name, weight in weights.items():
        torch.save({NAME: weight}, name)
    return weights


def merge(*more, sources="abcdef", to="hf", command=COMMAND):
    return ["merge", *sources, "--out", "my $oup", "--to", to, "--weights", "greedy", "--evaluate", command, *more]


def assert_is_the_plain_soup(runs, dtype=torch.float32, file="model"):
    def average(names):
        return torch.stack([runs[name].double() for name in names]).mean(0).to(dtype)

    def loss(names):
        return sum(value**2 for value in average(names).tolist())

    soup = []
    for name in sorted("abcde", key=loss):
        if not soup or loss([*soup, name]) <= loss(soup):
            soup.append(name)
    record = json.loads(Path("my $oup.trials.json").read_text())
    assert (record["members"], record["score"], len(record["trials"])) == (soup, loss(soup), 11)
    assert 1 < len(soup) < 5
    assert torch.equal(load_file(f"my $oup/{file}.safetensors")[NAME], average(soup))
    assert not list(Path().glob(".*"))


def test_the_soup_is_scored_in_the_dtype_that_it_is_delivered_in(runs, capsys):
    assert main(merge("--allow-lossy", "--json", sources="fdbeca", to="hf:dtype=BF16")) == 0
    assert_is_the_plain_soup(runs, torch.bfloat16)
    out, err = capsys.readouterr()
    assert json.loads(out)["greedy"]["members"] == ["a", "b", "d"]
    assert err.count("rejected") == 2


def test_adapters_make_a_soup(runs):
    for name, weight in runs.items():
        Path(name).unlink()
        Path(name).mkdir()
        save_file({NAME: weight}, f"{name}/adapter_model.safetensors")
        Path(name, "adapter_config.json").write_text('{"peft_type": "LORA", "r": 1}')
    assert main(merge(to="source")) == 0
    assert_is_the_plain_soup(runs, file="adapter_model")


def test_a_killed_merge_repeats_only_the_interrupted_trial(runs):
    Path("stop").write_text("kill")
    program = "import sys; from holdfast.ckpt.cli import main; main(sys.argv[1:])"
    assert subprocess.run([sys.executable, "-c", program, *merge()]).returncode == -9
    assert main(merge(sources="fedcba")) == 2, "score.py may have changed"
    assert not Path("my $oup").exists()
    assert main(merge("--resume", sources="fedcba")) == 0
    assert_is_the_plain_soup(runs)
    assert Path("calls").read_text() == "x" * (10 + 1)


def test_a_failed_command_ends_the_merge_and_only_a_changed_source_is_scored_again(runs, capsys):
    Path("stop").touch()
    assert main(merge()) == 2
    assert "exit code 1: out of memory" in capsys.readouterr().err.splitlines()[-1]
    assert not Path("my $oup").exists()
    runs["e"] = torch.tensor([-1.0, 3.0, 0.0])
    torch.save({NAME: runs["e"]}, "e")
    assert main(merge("--resume")) == 0
    assert_is_the_plain_soup(runs)
    assert Path("calls").read_text() == "x" * (10 + 2)


def test_values_give_the_order_and_a_soup_may_have_one_member(runs):
    assert main(merge("--values", "1,3,2", "--maximize", sources="aeb")) == 0
    assert Path("calls").read_text() == "xxx"
    assert torch.equal(load_file("my $oup/model.safetensors")[NAME], runs["e"])


@pytest.mark.usefixtures("runs")
def test_an_equal_score_is_kept_and_recorded_in_the_metadata():
    assert main(merge(sources="ab", to="holdfast", command="sh -c 'echo 1'")) == 0
    assert sorted(open_any("my $oup").metadata["merge"]["greedy"]["members"]) == ["a", "b"]


def test_ties_are_broken_by_content():
    for digests in ("xy", "yx"):
        [kept] = [trial for trial in search(digests, len) if trial.outcome == "kept"]
        assert [digests[index] for index in kept.members] == ["x"]


@pytest.mark.usefixtures("runs")
@pytest.mark.parametrize(
    ("command", "why"),
    [
        ("", "needs a command"),
        ("echo '", "cannot be split"),
        ("./absent", "missing"),
        ("./score.py", "cannot be started"),
        ("echo 1 | tail", "without a shell"),
        ("echo loss", "not a number"),
        ("sh -c 'echo nan'", "finite score"),
    ],
)
def test_a_useless_command_is_explained(command, why, capsys):
    Path("score.py").chmod(0o755)
    assert main(merge(sources="ab", command=command)) == 2
    assert why in capsys.readouterr().err.splitlines()[-1]
    assert not Path("my $oup").exists()


@pytest.mark.usefixtures("runs")
def test_nothing_is_evaluated_for_a_dry_run_or_for_different_models():
    assert main(merge("--dry-run")) == 0
    torch.save({NAME: torch.ones(4)}, "f")
    assert main(merge()) == 4
    assert {path.name for path in Path().iterdir()} == {*POINTS, "score.py"}
