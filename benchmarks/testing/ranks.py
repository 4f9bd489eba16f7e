"""Run a function on several ranks over loopback, without the launcher or recovery.

The ranks are forked from one process that has imported torch and the function, and each has one intra-op thread. The
function receives a `Rank` and returns a JSON value.
"""

import contextlib
import gc
import importlib
import json
import os
import runpy
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import traceback
from pathlib import Path
from typing import Any, NoReturn

DEADLINE_S = 600.0


class Rank:
    """One process of `run_ranks`, with access to a store, Holdfast's `Group` and torch's default process group."""

    def __init__(self, rank: int, world_size: int, port: int) -> None:
        import torch.distributed as dist

        self.rank = rank
        self.world_size = world_size
        self.store: Any = dist.TCPStore("127.0.0.1", port, world_size, rank == 0, use_libuv=False)
        # Waiting needs its own client: a client serializes requests, so a blocking get would delay every set. The
        # client is created once, because each TCPStore connection does a name lookup that may take seconds.
        self._reader = self.store.clone()  # type: ignore[attr-defined]
        self.endpoint: Any = None
        self._group: Any = None

    def meet(self, key: str) -> None:
        """Wait until all ranks have called this with `key`."""
        if self.store.add(key, 1) == self.world_size:
            self.store.set(f"{key}/all", "")
        self._reader.wait([f"{key}/all"])

    def torch_group(self) -> Any:
        """Return torch's default process group, initializing it on gloo if necessary."""
        import torch.distributed as dist

        if not dist.is_initialized():
            dist.init_process_group("gloo", store=self.store, rank=self.rank, world_size=self.world_size)
        return dist.group.WORLD

    def group(self, generation: int = 1, new: int | None = None) -> Any:
        """Form the `Group` of a generation, exchanging addresses through the store instead of a coordinator.

        The rank `new` starts at a new address and without connections, as a replacement does.
        """
        from holdfast.runtime.trainer.comm.endpoint import Endpoint
        from holdfast.runtime.trainer.comm.group import Group

        if self.endpoint is not None and new == self.rank:
            self.endpoint.close()
        if self.endpoint is None or new == self.rank:
            self.endpoint = Endpoint("127.0.0.1", self.rank)
            self.endpoint.listen()
            self.store.set(f"address/{self.rank}", self.endpoint.address)

        def ask(ranks: tuple[int, ...]) -> None:
            threading.Thread(target=lambda: group.deliver(generation, addresses(ranks)), daemon=True).start()

        def addresses(ranks: tuple[int, ...]) -> dict[int, bytes]:
            return dict(zip(ranks, self._reader.multi_get([f"address/{rank}" for rank in ranks]), strict=True))

        links = {*self._group.links} - {new} if self._group is not None else ()
        group = Group(self.endpoint, generation, links=links, ask=ask)
        self.meet(f"generation/{generation}")
        group.form(range(self.world_size), {})
        self._group = group
        return group


def run_ranks(
    target: str, world_size: int, arguments: dict[str, Any] | None = None, *, popen: Any = subprocess.Popen
) -> list[Any]:
    """Run `target` ("path/to/file.py:function" or "module:function") on `world_size` ranks, and return their results.

    Raises:
        RuntimeError: A rank failed. The message includes the error output of the first failing rank.
    """
    with tempfile.TemporaryDirectory() as folder, socket.socket() as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))  # bound and not listening: only rank 0's store can share the port
        port = reserved.getsockname()[1]
        request = json.dumps([target, world_size, port, arguments or {}, folder])
        parent = popen(
            [sys.executable, "-m", __name__, request],
            env={**os.environ, "OMP_NUM_THREADS": "1", "PYTHONSAFEPATH": "1"},
            start_new_session=True,
        )
        try:
            failed = parent.wait(DEADLINE_S)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(parent.pid, signal.SIGKILL)
            parent.wait()
        if failed:
            named = f"rank {failed - 1}" if failed <= world_size else "the process that forks the ranks"
            errors = Path(folder, f"{failed - 1}.err")
            output = errors.read_text()[-4000:] if errors.exists() else ""
            raise RuntimeError(f"{named} of {target} failed: {output}")
        return [json.loads(Path(folder, f"{rank}.json").read_text()) for rank in range(world_size)]


def _main() -> int:
    """Import the target, fork the ranks and wait for them.

    If a rank fails, the others are killed and the exit code is that rank plus one.
    """
    target, world_size, port, arguments, folder = json.loads(sys.argv[1])
    module_name, _, function_name = target.rpartition(":")
    if module_name.endswith(".py"):
        path = Path(module_name).resolve()
        function = runpy.run_path(str(path), run_name=path.stem)[function_name]
    else:
        function = getattr(importlib.import_module(module_name), function_name)
    importlib.import_module("torch._dynamo")  # else each rank does so at its first optimizer step
    gc.freeze()  # The collector would otherwise write to inherited objects and unshare their pages.
    ranks: dict[int, int] = {}
    for rank in range(world_size):
        pid = os.fork()
        if not pid:
            os.dup2(os.open(f"{folder}/{rank}.err", os.O_WRONLY | os.O_CREAT), 2)
            _run_rank(rank, world_size, port, function, arguments, Path(folder, f"{rank}.json"))
        ranks[pid] = rank
    while ranks:
        pid, status = os.wait()
        rank = ranks.pop(pid)
        if status:
            for other in ranks:
                os.kill(other, signal.SIGKILL)
            return 1 + rank
    return 0


def _run_rank(rank: int, world_size: int, port: int, function: Any, arguments: dict[str, Any], out: Path) -> NoReturn:
    code = 1
    try:
        out.write_text(json.dumps(function(Rank(rank, world_size, port), **arguments)))
        code = 0
    except BaseException:
        traceback.print_exc()
    finally:
        for stream in (sys.stdout, sys.stderr):
            stream.flush()
        os._exit(code)  # Skips gloo's destructors, which take a second. All output is flushed.


if __name__ == "__main__":
    sys.exit(_main())
