"""A DCP checkpoint that was saved with torch's ZStandard extension reads like the same checkpoint without it."""

import shutil
import tracemalloc

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint._extension import ZStandard
from torch.distributed.checkpoint.state_dict import get_state_dict

from holdfast.ckpt.cli import main
from holdfast.ckpt.formats import open_any
from holdfast.ckpt.universal.errors import CorruptError
from holdfast.ckpt.universal.open import open_checkpoint
from holdfast.ckpt.universal.read import Reader

from support import object_store

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")
s3 = object_store.s3


def ckpt(*words):
    return main([str(word) for word in words])


def save(folder, state, *extensions):
    dcp.save(state, storage_writer=dcp.FileSystemWriter(folder, _extensions=list(extensions)), no_dist=True)
    return folder


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    """The same training state without and with compression."""
    torch.manual_seed(0)
    net = torch.nn.Linear(300, 400)
    optimizer = torch.optim.AdamW(net.parameters(), lr=torch.tensor(0.1))
    net(torch.randn(2, 300)).square().sum().backward()
    optimizer.step()
    model, optim = get_state_dict(net, optimizer)
    model |= {"transposed": torch.randn(70, 50).T, "half": torch.randn(9).bfloat16(), "empty": torch.zeros(0, 3)}
    state = {"model": model, "optimizer": optim, "epoch": 3, "loader": ("rng", torch.arange(50_000))}
    folder = tmp_path_factory.mktemp("saved")
    return save(folder / "plain", state), save(folder / "zstd", state, ZStandard())


def test_states_groups_and_values_equal_those_of_the_uncompressed_checkpoint(saved):
    plain, packed = map(open_any, saved)
    assert {slab.codec for one in packed.states.values() for slab in one.slabs} == {"zstd-stream"}
    assert plain.states.keys() == packed.states.keys() >= {("weight", "exp_avg"), ("$client/loader.1", "opaque")}
    assert (packed.groups, packed.steps, packed.metadata) == (plain.groups, plain.steps, plain.metadata)
    with Reader(plain) as expected, Reader(packed, jobs=2) as reader:
        for key in plain.states:
            assert reader.read(*key) == expected.read(*key), key
        for region in [(100_000, 100_010), (5, 9), ((7, 390), (11, 13)), (119_999, 120_000)]:
            assert reader.read("weight", "exp_avg", region) == expected.read("weight", "exp_avg", region), region


@pytest.mark.parametrize("target", ["holdfast", "fsdp2:dp=2"])
def test_commands_read_it(saved, target, tmp_path):
    plain, packed = saved
    assert ckpt("inspect", packed) == ckpt("verify", packed) == ckpt("diff", plain, packed) == 0
    assert ckpt("convert", packed, tmp_path / "out", "--to", target) == 0
    assert ckpt("convert", plain, tmp_path / "expected", "--to", target) == 0
    assert ckpt("diff", tmp_path / "expected", tmp_path / "out") == 0


def test_after_adoption_damage_is_found_by_reads_and_repaired_from_a_copy(saved, tmp_path):
    own, home = shutil.copytree(saved[1], tmp_path / "own"), tmp_path / "own.holdfast"
    assert ckpt("adopt", own, "--digest") == ckpt("verify", home) == ckpt("diff", saved[0], home) == 0
    span = open_any(home).tensor("weight", "exp_avg").slabs[0].span
    data = bytearray((own / span.file).read_bytes())
    data[span.offset + span.nbytes // 2] ^= 1
    (own / span.file).write_bytes(data)
    assert ckpt("verify", home) == 1
    with Reader(open_any(home)) as reader, pytest.raises(CorruptError, match="digest mismatch"):
        reader.read("weight", "exp_avg")
    assert ckpt("repair", home, "--from", saved[1]) == ckpt("diff", saved[0], home) == 0


def test_it_is_read_in_object_storage_with_or_without_a_manifest(saved, s3, tmp_path):
    own = shutil.copytree(saved[1], tmp_path / "run" / "own")
    assert ckpt("adopt", own, "--digest") == 0
    url = object_store.copy_folder(own.parent, s3.root / "run")
    with Reader(open_any(saved[0])) as expected, Reader(open_checkpoint(url / "own.holdfast")) as reader:
        assert reader.read("weight", "exp_avg") == expected.read("weight", "exp_avg")
    assert ckpt("diff", saved[0], url / "own") == 0


@pytest.mark.parametrize("where", ["start", "end"])
def test_a_broken_stream_is_corrupt(saved, where, tmp_path):
    own = shutil.copytree(saved[1], tmp_path / "own")
    span = open_any(own).tensor("weight", "exp_avg").slabs[0].span
    with (own / span.file).open("r+b") as file:
        file.seek(span.offset if where == "start" else span.stop - 200_000)
        file.write(bytes(200_000))
    assert ckpt("verify", own) == 1


def test_a_large_tensor_is_read_in_one_pass_with_little_memory(tmp_path):
    values = torch.arange(16 << 20, dtype=torch.int32) // 1000
    folder = save(tmp_path / "saved", {"model": {"w": values}}, ZStandard())
    expected = memoryview(values.numpy())
    tracemalloc.start()
    try:
        with Reader(open_any(folder)) as reader:
            (tensor,) = reader.checkpoint.states.values()
            for start, stop, data in reader.stream(*tensor.key, 1 << 20):
                assert data.cast("i") == expected[start:stop]
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak_bytes < values.nbytes / 4
    assert reader.bytes_read <= tensor.slabs[0].span.nbytes


@pytest.mark.parametrize("descriptors", [["stream.lz4/1"], ["stream.zstd/2"], ["stream.zstd/1", "stream.aes/1"]])
def test_another_extension_is_refused_by_name(descriptors, tmp_path, capsys):
    extensions = [ZStandard() for _ in descriptors]
    for extension, descriptor in zip(extensions, descriptors, strict=True):
        extension.get_descriptor = lambda descriptor=descriptor: descriptor
    assert ckpt("convert", save(tmp_path / "saved", {"w": torch.ones(3)}, *extensions), tmp_path / "out") == 2
    error = capsys.readouterr().err
    assert "not supported" in error
    assert descriptors[-1] in error
