"""Data that differs between ranks or across a failure never corrupts the model, and is never reported as exact."""

import os
import random
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from holdfast.launcher.coordinator.recovery.record import Recovery
from holdfast.proto.errors import ConfigError
from holdfast.proto.messages.rank import Restored
from holdfast.runtime.base.state.digest import digest
from holdfast.runtime.trainer.config import TrainerConfig
from holdfast.runtime.trainer.layout import Layout
from holdfast.runtime.trainer.prefetch import Prefetcher

from support import warm
from support.threaded_job import ThreadedJob, assert_equal


class Buffered:
    """Yields numbers through a shuffle buffer whose contents are missing from the saved state."""

    def __init__(self) -> None:
        self.position = 0

    def __iter__(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        buffer: list[int] = []
        chance = random.Random(7)  # ranks are threads here, and would share the global RNG
        while True:
            while len(buffer) < 50:
                self.position += 1
                buffer.append(self.position)
            number = torch.full((2, 1), float(buffer.pop(chance.randrange(50))))
            yield number, number

    def state_dict(self) -> dict[str, int]:
        return {"position": self.position}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.position = state["position"]


class Part(Buffered):
    """Starts at a different position on each rank, like data that was sharded for DDP."""

    copies = 0

    def __deepcopy__(self, memo: Any) -> Part:
        part = Part()
        Part.copies += 1
        part.position = 1000 * Part.copies
        return part


class Keeps(nn.Module):
    """Passes the first input through, so that the loss can compare it with the target."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Linear(1, 1)

    def forward(self, number: torch.Tensor, hidden: torch.Tensor | None = None) -> tuple[torch.Tensor, torch.Tensor]:
        return number, self.weight(number if hidden is None else hidden)


def make(data: Any, wrong: list[bool]) -> ThreadedJob:
    def loss(outputs: Any, target: torch.Tensor) -> torch.Tensor:
        number, hidden = outputs
        wrong.append(not torch.equal(number, target))
        return hidden.square().mean()  # type: ignore[no-any-return]

    return ThreadedJob(
        2,
        "exact",
        keep_every=1,
        layers=[Keeps, Keeps],
        loss=loss,
        optimizer=lambda parameters: torch.optim.SGD(parameters, lr=1e-9),
        data=data,
        microbatch_size=2,
        microbatches=2,
    )


def test_ranks_that_read_different_data_fail_with_an_error_that_names_the_step() -> None:
    with pytest.raises(ConfigError, match="step 1: ranks 0 and 1 have read different data for microbatch 0"):
        make(Part(), []).train(1)


def test_a_rank_that_lost_its_data_gets_the_same_from_one_that_has_it() -> None:
    wrong: list[bool] = []
    threaded, whole = make(Buffered(), wrong), make(Buffered(), wrong)
    for faults in (["rank=0,step=4,at=backward:0"], ["rank=0,step=6,at=commit"]):
        threaded.train(9, faults)
        threaded.recover()
    threaded.train(8)
    whole.train(8)
    assert_equal(threaded, whole)
    assert [engine.lossy.since for engine in threaded.engines] == [0, 0]
    assert not any(wrong)


def test_data_that_no_rank_still_has_makes_the_recovery_inexact_without_mismatching_targets() -> None:
    wrong: list[bool] = []
    threaded = make(Buffered(), wrong)
    threaded.allow_inexact("data")
    threaded.train(9, ["rank=0,step=3,at=backward:0"])
    threaded.recover()
    threaded.train(9, ["rank=1,step=4,at=backward:0"])  # rank 0 was receiving its data from this rank
    threaded.recover()
    assert [engine.lossy.since for engine in threaded.engines] == [4, 4]
    threaded.train(6)
    assert threaded.engines[0].metadata()["lossy"]["since"] == 4
    assert len(wrong) >= 12
    assert not any(wrong)


class Seen:
    """A user object that the dataset modifies."""

    def __init__(self) -> None:
        self.count = 0

    def state_dict(self) -> dict[str, int]:
        return {"count": self.count}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.count = state["count"]


class Telling(Buffered):
    """Records the samples that it yields in a Seen object."""

    def __init__(self, seen: Seen) -> None:
        super().__init__()
        self.seen = seen

    def __iter__(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        while True:
            self.position += 1
            self.seen.count += 1
            yield torch.ones(1), torch.ones(1)


def test_reading_modifies_a_user_object_once_per_step() -> None:
    """Step 2's data is read before step 1 is snapshotted, and a rank that has it does not read it again."""

    def make_prefetcher() -> tuple[Prefetcher, Seen]:
        seen = Seen()
        given: dict[str, Any] = {"loss": print, "optimizer": print, "microbatch_size": 1, "microbatches": 3}
        config = TrainerConfig(layers=[Keeps], data=Telling(seen), state={"seen": seen}, **given)
        return Prefetcher(config, Layout.of(config, [Keeps], 1, "exact").training(), 0), seen

    group: Any = None
    survivor, seen = make_prefetcher()
    for step in (1, 2):
        survivor.begin(step, group)
    assert seen.count == 6
    kept = survivor.metadata(1)
    assert kept["user"] == {"seen": {"count": 3}}
    for prefetcher, counted in ((survivor, seen), make_prefetcher()):
        counted.load_state_dict(kept["user"]["seen"])
        prefetcher.load(1, kept)
        assert prefetcher.report(1) == "gives"
        prefetcher.begin(2, group)
        assert counted.count == 6
        assert prefetcher.metadata(1) == kept


def test_the_coordinator_reports_a_recovery_with_different_data_as_not_exact() -> None:
    recovery = Recovery()
    for rank in range(2):
        recovery.record(rank, Restored(1, 3, note="different data from step 4 on", inexact_since=4))
    event, line = recovery.ended(2, 4, 0)
    assert line.endswith("NOT exact: different data from step 4 on")
    assert (event["exact"], recovery.inexact.since) == (False, 4)


def test_the_data_digest_distinguishes_values_types_shapes_and_positions() -> None:
    large = torch.zeros(3 << 20)
    changed = large.clone()
    changed[-1] = 1
    values = [
        torch.zeros(2), torch.zeros(2, dtype=torch.int32), torch.zeros(1, 2), torch.tensor([0.0, -0.0]),
        torch.zeros(()), torch.zeros(2).numpy().astype("f8"), torch.zeros(2, dtype=torch.bfloat16), large, changed,
        (1, 2), [(1,), 2], {"a": 1}, {"b": 1}, 1, 1.0, "1", None, b"1", torch.ones(2, 2).T[:1], object(),
    ]  # fmt: skip
    assert len({digest(value) for value in values}) == len(values)
    assert digest({"x": (torch.arange(4), "a")}) == digest({"x": [torch.arange(8)[:4], "a"]}) < 1 << 52


FORKS = """
import os, socket, sys, time
from holdfast.runtime.base.rank.fork_hooks import install_fork_hooks
own = socket.create_connection(("127.0.0.1", int(sys.argv[1])))
install_fork_hooks()
ours = socket.create_connection(("127.0.0.1", int(sys.argv[1])))
pair = socket.socketpair()
if os.fork() == 0:
    own.sendall(b"script's")
    pair[1].sendall(b"x")
    try: ours.sendall(b"rank's")
    except OSError: pass
    time.sleep(60)
pair[0].recv(1)
print("ready", flush=True)
time.sleep(60)
"""


def test_a_forked_worker_has_none_of_the_ranks_connections_and_ends_with_it(tmp_path: Path) -> None:
    script = tmp_path / "forks.py"
    script.write_text(FORKS)
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = str(server.getsockname()[1])
        process = warm.Popen([sys.executable, str(script), port], stdout=subprocess.PIPE, text=True)
        scripts, ranks = server.accept()[0], server.accept()[0]
        assert process.stdout is not None
        with process.stdout as out, scripts, ranks:
            assert out.readline() == "ready\n"
            os.kill(process.pid, signal.SIGKILL)
            process.wait()
            for connection, sent in ((ranks, b""), (scripts, b"script's")):
                connection.settimeout(20)
                assert connection.recv(100) == sent
            assert scripts.recv(100) == b"", "the worker has ended too"
