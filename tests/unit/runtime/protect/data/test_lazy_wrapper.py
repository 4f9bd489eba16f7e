"""A wrapper that creates its DataLoader only when it is read, as DeepSpeed's loader does."""

from torch.utils.data import DataLoader, DistributedSampler

from holdfast.runtime.protect.data.loader import Batches


class Lazy:
    def __init__(self):
        self.dataset = range(12)
        self.data_sampler = DistributedSampler(self.dataset, num_replicas=1, rank=0)

    def __iter__(self):
        self.dataloader = DataLoader(self.dataset, 3, sampler=self.data_sampler)
        return iter(self.dataloader)


def test_a_restart_in_a_later_epoch_continues_with_the_same_batches():
    unbroken, resumed = Batches(Lazy()), Batches(Lazy())
    for _ in range(5):
        next(unbroken)
    resumed.load_state_dict(unbroken.state_dict())
    assert [next(resumed).tolist() for _ in range(6)] == [next(unbroken).tolist() for _ in range(6)]
