"""Replicated state: its division into shares, and their images."""

import pytest
import torch

from holdfast.ckpt.memory.arena import ArenaBuffer, HeaderWord
from holdfast.ckpt.memory.metadata import unmarked
from holdfast.ckpt.memory.table import HEADER_BYTES, arena_bytes
from holdfast.ckpt.parity.seal_record import image_end_of
from holdfast.runtime.base.snapshot.replica_shards import clear_gaps, marked, shares
from holdfast.runtime.base.state.owner import Entry
from holdfast.runtime.base.state.tensor_views import arena_entry, tensor_of, whole_sizes

JOB = "job"


def state(seed: int) -> list[Entry]:
    """Entries with odd shapes, narrow dtypes, empty tensors and non-contiguous tensors."""
    generator = torch.Generator().manual_seed(seed)

    def made(*shape: int) -> torch.Tensor:
        return torch.randn(*shape, generator=generator)

    return [
        Entry("0.embed", "weight", made(7, 13)),
        Entry("0.embed", "step", torch.tensor(3.0)),
        Entry("0.embed", "exp_avg", made(13, 7).t()),
        Entry("1.empty", "weight", torch.empty(0, 5)),
        Entry("2.conv", "weight", made(4, 3, 5, 5).to(memory_format=torch.channels_last)),
        Entry("2.conv", "exp_avg", made(4, 3, 5, 5)),
        Entry("3.norm", "weight", made(129).bfloat16()),
        Entry("3.norm", "mask", torch.tensor([True, False, True])),
        Entry("4.big", "weight", made(301, 1001)),
        Entry("4.big", "count", torch.arange(5)),
        Entry("5.last", "weight", made(3).half()),
    ]


def snapshot(entries: list[Entry], extra: torch.Tensor, *, clear: bool = True) -> tuple[ArenaBuffer, bytes]:
    """Return a buffer that its owner filled over another step's layout, and its image."""
    entries = [*entries, Entry("rng", "extra", extra)]
    listed = [arena_entry(entry) for entry in entries]
    memory = bytearray(arena_bytes(listed, None))
    buffer = ArenaBuffer(memory, JOB)
    buffer.format()
    buffer.memory[HEADER_BYTES:] = b"\xee" * (buffer.nbytes - HEADER_BYTES)
    placed = buffer.begin(7, bytes(32), 0, listed, marked([1], replicated=True))
    if clear:
        clear_gaps(buffer, placed)
    for one, entry in zip(placed, entries, strict=True):
        if entry.tensor.numel():
            tensor_of(buffer.view(one), one.dtype, one.shape).copy_(entry.tensor)
    buffer.finish()
    end = image_end_of(buffer.read(7), buffer.word(HeaderWord.TABLE_OFFSET))
    return buffer, bytes(memory[HEADER_BYTES:end])


@pytest.mark.parametrize("holders", [(0, 1), (2, 5, 7), (0, 1, 2, 3, 4, 5, 6, 7)])
def test_the_shares_of_all_holders_have_every_entry_once(holders: tuple[int, ...]) -> None:
    """With eight holders of six parameters some own nothing."""
    split = shares(state(1), holders)
    assert split.keys() == set(holders)
    stored = [(entry.name, entry.state) for share in split.values() for entry in share]
    assert sorted(stored) == sorted((entry.name, entry.state) for entry in state(1))


def test_what_an_older_layout_left_between_entries_is_no_part_of_an_image() -> None:
    _, dirty = snapshot(state(1), torch.zeros(1), clear=False)
    _, clean = snapshot(state(1), torch.zeros(1))
    assert b"\xee" in dirty, "the test would prove nothing"
    assert clean == bytes(0 if (old, new) == (0xEE, 0) else old for old, new in zip(dirty, clean, strict=True))
    assert b"\xee" * 4 not in clean


def test_unshared_state_is_snapshotted_completely_and_without_the_mark() -> None:
    kept = shares(state(1), (3,))
    assert list(kept) == [3]
    assert [(e.name, e.state) for e in kept[3]] == [(e.name, e.state) for e in state(1)]
    assert marked(["d"], replicated=False) == ["d"]
    assert unmarked(["d"]) == ["d"]
    assert unmarked(marked(["d"], replicated=True)) == ["d"]


def test_a_replicated_image_ends_before_the_extra_tensors_and_counts_a_page_at_least() -> None:
    entries = [Entry("w", "weight", torch.zeros(1000)), Entry("rng", "extra", torch.zeros(5000))]
    future = [Entry("w", "exp_avg", torch.zeros(1000))]
    assert whole_sizes(entries, future, None, replicated=False)[0] == 28672
    assert whole_sizes(entries, future, None, replicated=True)[0] == 8192
    assert whole_sizes(entries[1:], [], None, replicated=True)[0] == 4096
    sizes = [whole_sizes(entries, future, None, replicated=shared)[1] for shared in (False, True)]
    assert sizes[0] == sizes[1], "the arena holds the extra tensors all the same"
