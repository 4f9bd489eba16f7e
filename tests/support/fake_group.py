"""The groups of all ranks in one process and one thread: what is received must have been sent before."""

from collections import defaultdict, deque
from typing import Any

import torch


class FakeNetwork:
    """Carries messages between its groups and counts their bytes."""

    def __init__(self) -> None:
        self.boxes: dict[tuple[int, int, int], deque[torch.Tensor]] = defaultdict(deque)
        self.nbytes: dict[tuple[int, int], int] = defaultdict(int)

    def group(self, rank: int) -> Any:
        """A rank's end, in the place of a Group."""
        return _Group(self, rank)


class _Group:
    def __init__(self, post: FakeNetwork, rank: int) -> None:
        self.post, self.rank, self.tensors = post, rank, self

    def isend(self, tensor: torch.Tensor, dst: int, tag: int) -> None:
        assert tensor.is_contiguous()
        self.post.boxes[self.rank, dst, tag].append(tensor.detach().clone())
        self.post.nbytes[self.rank, dst] += tensor.numel() * tensor.element_size()

    def irecv(self, tensor: torch.Tensor, src: int, tag: int) -> None:
        sent = self.post.boxes[src, self.rank, tag].popleft()
        assert (sent.shape, sent.dtype) == (tensor.shape, tensor.dtype)
        tensor.copy_(sent)

    def wait(self, work: None) -> None: ...
