"""A Trainer's ranks on an accelerator, as threads of this process.

Its kernels may round differently from the CPU's, so each job is compared with a single rank on the same device.
"""

import os
import threading
from typing import Any

import pytest
import torch
from torch import nn

from holdfast.proto.errors import ConfigError
from holdfast.runtime.trainer.comm.data_plane import SocketPlane

from support.network import Network
from support.protected import Host
from support.scripts.lossy import DIM, WORDS, Block, Pairs
from support.threaded_job import ThreadedJob, assert_equal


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
    ("layout", "kind"),
    [
        ({"stages": 2, "replicas": 2}, "peer"),
        ({"stages": 1, "replicas": 2, "zero": 1}, "snapshot"),
        ({"stages": 4, "swap": True, "shadows": True}, "snapshot"),
    ],
    ids=["stages and replicas", "ZeRO-1", "shadows"],
)
def test_ranks_on_an_accelerator_recover_with_the_same_bits_as_a_single_rank(
    layout: dict[str, Any], kind: str, host: Host
) -> None:
    alone = ThreadedJob(1, "exact", **arguments(**({"stages": 4, "swap": True} if "swap" in layout else {})))
    alone.train(3)
    manager_socket = host.manager_socket if kind == "snapshot" else ""
    threaded = ThreadedJob(
        layout["stages"] * layout.get("replicas", 1), "exact", manager_socket=manager_socket, **arguments(**layout)
    )
    threaded.train(9, ["rank=1,step=2,at=exchange"])
    threaded.leave()  # the copy of step 1 may still be in progress
    assert threaded.recover().step == 1  # type: ignore[union-attr]
    assert [source.kind for source in threaded.restored[1].sources] == [kind]
    threaded.train(3)
    assert threaded.losses == alone.losses
    assert all(tensor.device.type == "cuda" for one in threaded.engines for tensor in one.state.parameters.values())
    if "zero" not in layout:
        assert_equal(threaded, alone)


@pytest.mark.parametrize("size", [3, 1 << 20])
def test_tensors_of_an_accelerator_cross_between_ranks_by_host_memory(size: int) -> None:
    device, network = torch.device("cuda", 0), Network(2)
    groups = network.form()
    found: list[Any] = [None, None]

    def work(rank: int) -> None:
        group, plane = groups[rank], SocketPlane(groups[rank])
        sent, received = torch.full((size,), rank + 1.0, device=device), torch.zeros(size, device=device)
        for pending in (plane.irecv(received, 1 - rank, 7), plane.isend(sent, 1 - rank, 7)):
            plane.wait(pending)
        found[rank] = received.device, received.cpu().unique().tolist()
        group.allgather(torch.zeros(1))

    threads = [threading.Thread(target=work, args=(rank,)) for rank in (0, 1)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    network.close()
    assert found == [(device, [2.0]), (device, [1.0])]


def test_an_exact_trainer_turns_on_deterministic_kernels_without_filling_new_memory() -> None:
    threaded = ThreadedJob(1, "exact", **arguments())
    assert torch.are_deterministic_algorithms_enabled()
    assert not torch.utils.deterministic.fill_uninitialized_memory
    assert os.environ["CUBLAS_WORKSPACE_CONFIG"]
    assert "deterministic True" in threaded.engines[0].compute_identity
    assert "threads" not in threaded.engines[0].compute_identity


@pytest.mark.parametrize("warn_only", [False, True], ids=["exact=False", "warn_only"])
def test_a_recovery_without_deterministic_kernels_is_not_reported_as_exact(warn_only: bool) -> None:
    torch.use_deterministic_algorithms(warn_only, warn_only=warn_only)
    threaded = ThreadedJob(2, "exact", **arguments(stages=1, replicas=2, exact=warn_only))
    assert not threaded.restored[0].note
    threaded.train(9, ["rank=1,step=2,at=exchange"])
    threaded.recover()
    for restored in threaded.restored.values():
        assert "deterministic algorithms are off" in restored.note
        assert restored.inexact_since == 2


class Scatters(Block):
    def forward(self, h: torch.Tensor) -> torch.Tensor:
        torch.zeros(2).put_(torch.tensor([0]), torch.ones(1))
        return super().forward(h)


def test_an_operator_without_a_deterministic_kernel_is_named_with_the_ways_out() -> None:
    threaded = ThreadedJob(1, "exact", **arguments(layers=[lambda: nn.Embedding(WORDS, DIM), Scatters]))
    with pytest.raises(ConfigError, match=r"put_ does not have a deterministic implementation\. .*warn_only=True"):
        threaded.train(1)


def test_a_replacement_gets_loop_memory_and_a_tensor_lr_on_the_device(host: Host) -> None:
    def optimizer(parameters: Any) -> torch.optim.Optimizer:
        return torch.optim.SGD(parameters, lr=torch.tensor(0.5, device="cuda"))

    threaded = ThreadedJob(2, "exact", manager_socket=host.manager_socket, **arguments(stages=2, optimizer=optimizer))
    loop = threaded.engines[1].loop
    loop.values().update(there=torch.ones(2, device="cuda"), here=torch.ones(2))
    loop.capture(1)
    threaded.train(9, ["rank=1,step=2,at=exchange"])
    threaded.leave()  # the copy of step 1 may still be in progress
    threaded.recover()
    engine = threaded.engines[1]
    assert engine.loop is not loop
    memory = engine.loop.values()
    engine.loop.restore(1)
    assert {name: tensor.device.type for name, tensor in memory.items()} == {"there": "cuda", "here": "cpu"}
    assert engine.state.optimizer.param_groups[0]["lr"].device.type == "cuda"
