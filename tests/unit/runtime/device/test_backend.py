"""Jobs on an accelerator: a simulated one (support/elsewhere.py), and a GPU if there is one.

Its kernels may round differently from the CPU's, so each job is compared with a single rank on the same device.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

HELPERS = Path(__file__).resolve().parents[3] / "support"

from holdfast.runtime.device.backend import Device, choose_device  # noqa: E402
from holdfast.runtime.trainer import engine  # noqa: E402

from support.crew import Crew, assert_equal  # noqa: E402
from support.elsewhere import Accelerator, Imagined  # noqa: E402
from support.network import Network  # noqa: E402
from support.protected import Host  # noqa: E402
from support.scripts.lossy import DIM, WORDS, Block, Pairs  # noqa: E402

Make = Callable[[], Device]


@pytest.fixture(
    params=[Imagined, pytest.param(lambda: choose_device("cuda", 0), marks=pytest.mark.gpu)], ids=["imagined", "gpu"]
)
def make(request: pytest.FixtureRequest) -> Make:
    """Makes a rank's device."""
    made: Make = request.param
    return made


class Abroad(Crew):
    """Ranks in threads that can create tensors on the simulated device."""

    def _worker(self, rank: int, incarnation: int) -> Any:
        with Accelerator():
            return super()._worker(rank, incarnation)

    def _together(self, work: Callable[[int], None]) -> None:
        def there(rank: int) -> None:
            with Accelerator():
                work(rank)

        super()._together(there)


class Tied(Block):
    """Shares a weight with the previous layer."""

    holdfast_ties = {"linear.weight": (2, "linear.weight")}  # noqa: RUF012


def arguments(**layout: Any) -> dict[str, Any]:
    """An embedding, four blocks, a head."""
    return {
        "layers": [lambda: nn.Embedding(WORDS, DIM), Block, Block, Tied, Block, lambda: nn.Linear(DIM, DIM)],
        "loss": nn.functional.mse_loss,
        "optimizer": lambda parameters: torch.optim.AdamW(parameters, lr=0.01),
        "data": Pairs(words=True),
        "microbatch_size": 2,
        "microbatches": 4,
        "clip_norm": 0.05,
        "validation": Pairs(words=True),
        "validate_every": 2,
        **layout,
    }


@pytest.mark.parametrize(
    ("layout", "rung"),
    [
        ({"stages": 2, "replicas": 2}, "peer"),
        ({"stages": 1, "replicas": 2, "zero": 1}, "snapshot"),
        ({"stages": 4, "swap": True, "shadows": True}, "snapshot"),
    ],
    ids=["stages and replicas", "ZeRO-1", "shadows"],
)
def test_ranks_on_an_accelerator_recover_with_the_same_bits_as_a_single_rank(
    layout: dict[str, Any], rung: str, make: Make, host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    device = make()
    monkeypatch.setattr(engine, "choose_device", lambda name, local_rank: device)
    alone = Abroad(1, "exact", **arguments(**({"stages": 4, "swap": True} if "swap" in layout else {})))
    alone.train(3)
    smp = host.smp if rung == "snapshot" else ""
    crew = Abroad(layout["stages"] * layout.get("replicas", 1), "exact", smp=smp, **arguments(**layout))
    crew.train(9, ["rank=1,step=2,at=exchange"])
    assert crew.recover().step == 1  # type: ignore[union-attr]
    assert [source.rung for source in crew.restored[1].sources] == [rung]
    crew.train(3)
    assert crew.losses == alone.losses
    assert all(tensor.device == device.device for one in crew.engines for tensor in one.state.parameters.values())
    if "zero" not in layout:
        assert_equal(crew, alone)


@pytest.mark.parametrize("size", [3, 1 << 20])
def test_tensors_of_an_accelerator_cross_between_ranks_by_host_memory(size: int, make: Make) -> None:
    device, network = make().device, Network(2)
    groups = network.form()
    found: list[Any] = [None, None]

    def work(rank: int) -> None:
        with Accelerator():
            group = groups[rank]
            sent, received = torch.full((size,), rank + 1.0, device=device), torch.zeros(size, device=device)
            for pending in (group.irecv(received, 1 - rank, 7), group.isend(sent, 1 - rank, 7)):
                group.wait(pending)
            found[rank] = received.device, received.cpu().unique().tolist()
            group.allgather(torch.zeros(1))

    threads = [threading.Thread(target=work, args=(rank,)) for rank in (0, 1)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    network.close()
    assert found == [(device, [2.0]), (device, [1.0])]


def test_the_simulated_accelerator_refuses_mixed_devices_like_a_gpu(make: Make) -> None:
    """Otherwise the tests above would prove nothing."""
    with Accelerator():
        there, here = torch.ones(3, device=make().device), torch.ones(3)
        for mix in (torch.add, torch.Tensor.add_, torch.dot, lambda one, other: torch.cat([one, other])):
            for pair in ((there, here), (here, there)):
                with pytest.raises(RuntimeError, match="on the same device"):
                    mix(*pair)
        assert (there * torch.tensor(2.0)).tolist() == here.copy_(there + there).tolist() == [2.0] * 3
