"""Holds the weights of a model that is too large for one rank's memory: with ZeRO-3 or tensor parallelism.

The model's own `save_pretrained()` reads them through a mapping of a temporary file, whose pages the kernel can drop.
"""

import mmap
import os
import tempfile
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from itertools import accumulate
from typing import Final

import torch

TRIM_S: Final = 0.02


class Spool:
    """Tensors in a temporary file without a name, which exists for as long as one of them does."""

    def __init__(self, like: Mapping[str, torch.Tensor]) -> None:
        """Raises OSError."""
        offsets = [*accumulate((-(-one.nbytes // mmap.PAGESIZE) * mmap.PAGESIZE for one in like.values()), initial=0)]
        with tempfile.TemporaryFile() as file:
            os.posix_fallocate(file.fileno(), 0, offsets[-1])  # A full disk would otherwise be a SIGBUS.
            self._memory = mmap.mmap(file.fileno(), offsets[-1])
        self.tensors = {
            name: torch.frombuffer(self._memory, dtype=one.dtype, count=one.numel(), offset=offset).view(one.shape)
            if one.numel()
            else torch.empty(one.shape, dtype=one.dtype)
            for (name, one), offset in zip(like.items(), offsets, strict=False)
        }

    def trim(self) -> None:
        """Take the pages out of this process. Their contents stay in the file."""
        self._memory.madvise(mmap.MADV_DONTNEED)

    @contextmanager
    def trimmed(self) -> Iterator[None]:
        """Keep the pages that are read meanwhile from accumulating in this process's memory."""
        done = threading.Event()

        def trim() -> None:
            while not done.wait(TRIM_S):
                self.trim()

        threading.Thread(target=trim, name="holdfast-trim", daemon=True).start()
        try:
            yield
        finally:
            done.set()
            self.trim()
