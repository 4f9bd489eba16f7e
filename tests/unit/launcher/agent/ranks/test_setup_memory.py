"""A job warns if a repeated setup would not fit beside its snapshots."""

import mmap
import os

import pytest

from holdfast.ckpt.memory.memfd import RESERVE_BYTES
from holdfast.launcher.agent.ranks.setup_memory import SetupMemory, anonymous_bytes

GB = 10**9


@pytest.mark.parametrize(
    ("available", "beside_ranks", "start"),
    [(6, False, ""), (5, False, "warning: a recovery"), (9, True, "warning: warm standbys"), (10, True, "")],
)
def test_a_recovery_gets_the_ranks_memory_back_and_a_warm_standby_does_not(available, beside_ranks, start):
    memory = SetupMemory()
    for used in (2, 10, 3):
        memory.observe(used * GB)
    warning = memory.warning(4 * GB, available * GB + RESERVE_BYTES, beside_ranks=beside_ranks)
    assert warning.partition(" may run out of memory: the script's setup has used 9.31 GiB")[0] == start


def test_a_mapped_weight_file_does_not_count_and_its_copy_does(tmp_path):
    size = 64 << 20
    (tmp_path / "weights").write_bytes(b"w" * size)
    with (tmp_path / "weights").open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY) as mapped:
        before = anonymous_bytes([os.getpid()])
        assert mapped.find(b"x") == -1
        assert anonymous_bytes([os.getpid()]) - before < size / 2
        mapped[:: mmap.PAGESIZE] = bytes(size // mmap.PAGESIZE)
        assert anonymous_bytes([os.getpid()]) - before > size / 2
