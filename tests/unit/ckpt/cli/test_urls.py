"""`holdfast ckpt` and load() with URLs as sources and targets, against moto on loopback."""

import gc
import json
import tempfile

import numpy as np
import pytest
import torch
from safetensors.numpy import save_file

from holdfast.ckpt.cli import main
from holdfast.ckpt.remote import retry
from holdfast.ckpt.tensors import load
from holdfast.ckpt.universal.folder_moves import commit_order

from support import models, object_store
from support.object_store import copy_folder, download

s3 = object_store.s3


@pytest.fixture(autouse=True)
def scratch(tmp_path, monkeypatch):
    """Run in an empty folder, and check that no temporary copy and no folder named after a scheme remains."""
    (tmp_path / "scratch").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "scratch"))
    monkeypatch.setattr(retry, "TRIES", 1)
    monkeypatch.chdir(tmp_path)
    yield
    gc.collect()
    assert not [*tmp_path.glob("scratch/holdfast-*"), *tmp_path.glob("s3*")]


@pytest.fixture
def run(tmp_path):
    """A local run with checkpoints of steps 1 and 2."""
    (tmp_path / "run").mkdir()
    for step in (1, 2):
        tensors = models.llama(step, layers=0)
        models.save(tmp_path / f"run/step-{step:08}", tensors, models.details(tensors, step, loss=2.5))
    (tmp_path / "run/latest").write_text("step-00000002\n")
    return tmp_path / "run"


@pytest.fixture
def ckpt(capsys):
    """Run a verb, check its exit code, and return its JSON result or else its error."""

    def call(*words, code=0):
        found = main([*map(str, words), "--json"])
        out, err = capsys.readouterr()
        assert found == code, out + err
        assert "holdfast-copy" not in out + err
        assert "s3:/b" not in out + err
        return json.loads(out) if out else err

    return call


def writes(s3):
    return [request.path for request in s3.requests if request.method not in ("GET", "HEAD")]


def test_verbs_give_the_same_results_for_a_url_as_for_a_folder(s3, run, ckpt, tmp_path):
    url = copy_folder(run, s3.root / "run")
    (url / "step-00000002/weights/model-00001-of-00001.0123456789abcdef-0.safetensors").write_bytes(b"abandoned")
    read = [{"path": f"{url}/step-00000002", "step": 2}]
    assert ckpt("inspect", f"{url}/") == {**ckpt("inspect", run), "path": str(url), "read": read}
    assert ckpt("verify", url) == {**ckpt("verify", run), "path": f"{url}/step-00000002", "read": read}
    ckpt("diff", url / "step-00000001", run, code=1)
    expected, found = load(run, rank=1, world=2), load(str(url), rank=1, world=2)
    assert found.keys() == expected.keys()
    assert all(torch.equal(found[name], expected[name]) for name in expected)


def test_verbs_write_the_same_output_to_a_url_as_to_a_folder(s3, run, ckpt, tmp_path):
    url = copy_folder(run, s3.root / "run")
    for source, out in ((url, s3.root / "out"), (run, tmp_path)):
        ckpt("merge", source / "step-00000001", source / "step-00000002", "--out", out / "merged")
        ckpt("prune", source, out / "small", "--archive")
        ckpt("slice", source, "--rank", 1, "--world", 2, "--out", out / "rank1.safetensors")
    for name in ("merged", "small"):
        ckpt("diff", s3.root / "out" / name, name)
    assert (s3.root / "out/rank1.safetensors").read_bytes() == (tmp_path / "rank1.safetensors").read_bytes()


def test_verify_finds_damage_at_a_url_and_repair_restores_from_one(s3, run, ckpt):
    good = copy_folder(run / "step-00000002", s3.root / "good")
    (weights,) = run.glob("step-00000002/weights/*.safetensors")
    weights.write_bytes(weights.read_bytes()[:-4] + b"oops")
    (run / "step-00000002/extra").write_text("x")
    bad = copy_folder(run / "step-00000002", s3.root / "bad")
    assert ckpt("verify", bad, code=1)["findings"] == ckpt("verify", run, code=1)["findings"]
    (run / "step-00000002/extra").unlink()
    assert ckpt("repair", run, "--from", good)["rebuilt"] == 1
    (good / "COMMIT").unlink()
    assert "there is no COMMIT" in ckpt("inspect", good, code=3)
    assert f"no such file or folder [path={good}x]" in ckpt("inspect", f"{good}x", code=2)


@pytest.mark.parametrize(
    ("to", "last"),
    [
        ("holdfast", "COMMIT"),
        pytest.param("hf:file_bytes=800", "model.safetensors.index.json", marks=pytest.mark.long),
        pytest.param("deepspeed:zero3,dp=2", "latest", marks=pytest.mark.long),
        ("dcp:dp=2", ".metadata"),
        pytest.param("trainer", "model.safetensors", marks=pytest.mark.long),
        pytest.param("torch", "out", marks=pytest.mark.long),
    ],
)
def test_a_format_is_uploaded_with_its_index_last_and_read_back(s3, run, ckpt, tmp_path, to, last):
    url = s3.root / "a/out"
    assert ckpt("convert", run, url, "--to", to, "--allow-lossy")["path"] == str(url)
    assert [request for request in s3.requests if request.method == "PUT"][-1].path.endswith(f"/{last}")
    local = download(url.parent, tmp_path / "a") / "out"
    expected = json.dumps(ckpt("inspect", local)).replace(str(local), str(url))
    assert ckpt("inspect", url) == json.loads(expected)
    ckpt("diff", url, local)
    s3.requests.clear()
    assert "already exists" in ckpt("convert", run, url, "--to", to, "--allow-lossy", code=2)
    assert not writes(s3)


def test_only_the_needed_bytes_of_other_formats_are_requested(s3, run, ckpt, tmp_path):
    (tmp_path / "hf").mkdir()
    weight = np.arange(1 << 18, dtype="f4").reshape(512, 512)
    save_file({"w": weight}, tmp_path / "hf/model.safetensors")
    (tmp_path / "hf/tokenizer.json").write_text("{}")
    url = copy_folder(tmp_path / "hf", s3.root)
    s3.requests.clear()
    assert np.array_equal(load(str(url), rank=3, world=4)["w"], weight[384:])
    spans = [request.range.removeprefix("bytes=").split("-") for request in s3.requests if request.range]
    assert sum(int(last) - int(first) + 1 for first, last in spans) == weight.nbytes // 4 + 1024
    assert ckpt("export", url, "exported")["copied"] == ["tokenizer.json"]
    assert (tmp_path / "exported/tokenizer.json").read_text() == "{}"

    ckpt("convert", run, "ds", "--to", "deepspeed:zero1,dp=2,tag=global_step2", "--allow-lossy")
    ckpt("adopt", "ds", "--digest")
    url = copy_folder(tmp_path / "ds", s3.root / "ds")
    copy_folder(tmp_path / "ds/global_step2", url / "global_step1")
    s3.requests.clear()
    assert load(str(url)).keys() == load("ds").keys()
    fetched = [request.path for request in s3.requests if request.path.endswith(".pt")]
    assert sorted(fetched) == sorted(
        f"/{url.bucket}/{path.relative_to(tmp_path)}" for path in tmp_path.glob("ds/*/*.pt")
    )
    assert ckpt("verify", url)["proven"]

    (s3.root / "lfs/model.safetensors").write_bytes(b"version https://git-lfs.github.com/spec/v1\n")
    assert f"{s3.root}/lfs/model.safetensors is a Git LFS pointer" in ckpt("inspect", s3.root / "lfs", code=1)


def test_a_failed_request_is_a_storage_error_and_never_a_finding(s3, run, ckpt):
    url = copy_folder(run, s3.root / "run")
    s3.requests.clear()
    ckpt("verify", url, "--sample", 0.5)
    kinds = {(one.method, one.path.rpartition(".")[2], one.query, bool(one.range)): one for one in s3.requests}
    for failing in kinds.values():
        s3.intercept = lambda request, failing=failing: (403, "AccessDenied") if request == failing else None
        assert str(url) in ckpt("verify", url, "--sample", 0.5, code=6)


def test_pruning_a_run_removes_only_its_old_checkpoints(s3, run, ckpt):
    url = copy_folder(run, s3.root / "run")
    (url / "step-00000001x/notes").write_bytes(b"notes")
    before = url.files().keys()
    s3.intercept = lambda request: (403, "AccessDenied") if request.path.endswith("2/state/trainer.json") else None
    ckpt("prune", url, "--keep-last", 1, code=6)
    s3.intercept = lambda _: None
    found = ckpt("prune", url, "--keep-last", 1)
    assert (found["removed"], found["untouched"]) == (["step-00000001"], ["step-00000001x"])
    assert found["bytes"] == ckpt("prune", run, "--keep-last", 1)["bytes"]
    assert url.files().keys() == {name for name in before if not name.startswith("step-00000001/")}
    assert "only Holdfast's checkpoints" in ckpt("prune", url / "step-00000001x", "--keep-last", 1, code=2)


@pytest.mark.parametrize("options", [(), ("--tile",)], ids=["streamed", "through a temporary folder"])
def test_a_failed_upload_leaves_nothing_that_looks_complete(s3, run, ckpt, options):
    url = s3.root / "out"
    s3.intercept = lambda request: (503, "SlowDown") if request.method == "PUT" and "COMMIT" in request.path else None
    assert str(url) in ckpt("convert", run, url, *options, code=6)
    assert not url.files()
    s3.intercept = lambda one: (503, "SlowDown") if one.method == "DELETE" or "weights" in one.path else None
    assert f"may remain under {url}" in ckpt("convert", run, url, *options, code=6)
    assert "COMMIT" not in url.files()
    assert "only to a local target" in ckpt("convert", run, s3.root / "new", "--resume", code=2)


def test_files_that_identify_a_checkpoint_are_uploaded_after_the_others():
    shard, index = "model-00001-of-00002.safetensors", "model.safetensors.index.json"
    assert commit_order([index, shard, "tokenizer.json"]) == [["tokenizer.json"], [shard], [index]]
    assert commit_order(["COMMIT", "state/opaque/COMMIT", f"weights/{index}"])[1:] == [["COMMIT"]]
