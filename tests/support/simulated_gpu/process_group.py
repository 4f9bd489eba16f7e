"""A torch.distributed backend for the simulated GPU that follows NCCL's rules.

- It takes only contiguous device tensors, and refuses two ranks on the same device of a host.
- An operation is a kernel on the communicator's own stream. `wait()` makes the current stream wait, not the host.
- Tags are ignored: operations match in the order of their launch, and a send blocks until it is matched.
- A device runs the kernels of all its communicators one at a time, in the order of their launch.
- A dead peer, or an operation that does not match the peer's, causes no error. The kernel just never ends.
- A link can fail. Its kernels then never end either, and only `get_error()` on one side shows it.
- The first operation connects, and takes device memory. If a peer dies meanwhile, that call never returns.
- `abort()` ends the running kernels without an error, and leaves finite garbage in their outputs. It blocks while the
  communicator connects, and until the kernels of the device's other communicators have ended too.

It takes the place of `torch.distributed.ProcessGroupNCCL`, so that Holdfast uses the same code as for NCCL.
"""

import os
import select
import socket
import struct
import threading
import types
from collections import defaultdict

import torch
import torch.distributed as dist

from . import device

BACKEND = "simccl"
POLL_MS = 5
PEER_BYTES = 1 << 20
"""The device memory that a communicator takes for each peer."""
ErrorType = torch._C._distributed_c10d.ErrorType

connected = set()
"""This process's communicators that hold memory."""
hooks = types.SimpleNamespace(connect=lambda group: None, launch=lambda group: None)
"""Where tests observe and inject faults. If `launch` returns a function, the kernel calls it when it starts."""
_launching, _last_kernels = threading.Lock(), {}


class Work(dist.Work):
    def __init__(self, event, result):
        super().__init__()
        self._event, self._result = event, result

    def wait(self, timeout=None):
        torch.accelerator.current_stream(self._event.device).wait_event(self._event)
        return True

    def is_completed(self):
        return self._event.query()

    def get_future(self):
        self.wait()
        future = torch.futures.Future()
        future.set_result(self._result)
        return future


class NcclRulesGroup(dist.ProcessGroup):
    class Options:
        __slots__ = ("_timeout", "config", "is_high_priority_stream")

        def __init__(self):
            self.config = types.SimpleNamespace(blocking=1)

    def __init__(self, store, rank, size, options=None, device_id=None):
        super().__init__(rank, size)
        self._store, self._rank, self._size = store, rank, size
        self._aborted, self._connecting = threading.Event(), threading.Lock()
        self._stream, self._sockets = None, {}
        self._dropped, self._error = False, ErrorType.SUCCESS
        if getattr(dist, "ProcessGroupNCCL2", None) is NcclRulesGroup:  # torch's second backend connects at once
            self._connect(device_id or torch.device(device.NAME, rank))

    def getBackendName(self):
        return BACKEND

    @property
    def group_name(self):
        return dist.distributed_c10d._world.pg_names[self]

    def abort(self):
        with self._connecting:
            self.shutdown()
        if self._stream is not None and (last := _last_kernels.get(self._stream.device)) is not None:
            last.synchronize()

    def shutdown(self):
        self._aborted.set()
        if self in connected:
            connected.discard(self)
            self._memory.release()

    def get_error(self):
        return self._error

    def drop_link(self, silently=False):
        """Transfer nothing from now on."""
        self._dropped, self._error = True, ErrorType.SUCCESS if silently else ErrorType.COMM_ERROR

    # ---- connections and kernels

    def _connect(self, on):
        """Like NCCL, connect all ranks at the first operation, which also fixes the device."""
        place = f"{os.readlink('/proc/self/ns/net')} {os.environ.get('HOLDFAST_HOST')} {on.index}"
        with socket.create_server((_own_address(), 0)) as listener:
            self._store.set(f"rank/{self._rank}", f"{_own_address()},{listener.getsockname()[1]},{place}")
            hooks.connect(self)
            for peer in range(self._size):
                host, port, theirs = self._store.get(f"rank/{peer}").decode().split(",")
                if peer != self._rank and theirs == place:
                    raise dist.DistBackendError(f"Duplicate GPU detected: rank {self._rank} and rank {peer}")
                if peer < self._rank:
                    self._sockets[peer] = socket.create_connection((host, int(port)))
                    self._sockets[peer].sendall(struct.pack("i", self._rank))
            while len(self._sockets) < self._size - 1:
                connection, _ = listener.accept()
                self._sockets[struct.unpack("i", connection.recv(4, socket.MSG_WAITALL))[0]] = connection
        for connection in self._sockets.values():
            connection.setblocking(False)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._stream, self._memory = torch.Stream(on), device.reserve(PEER_BYTES * (self._size - 1), on)
        connected.add(self)

    def _refuse_if_aborted(self):
        if self._aborted.is_set():
            raise dist.DistBackendError("the communicator was aborted")

    def _launch(self, sends, receives, result=None):
        """Queue one kernel that sends and receives these (peer, tensor) pairs."""
        tensors = [tensor for _, tensor in (*sends, *receives)]
        if any(tensor.device.type != device.NAME or not tensor.is_contiguous() for tensor in tensors):
            raise ValueError("Tensors must be on the device and contiguous")
        self._refuse_if_aborted()
        if self._stream is None:
            with self._connecting:
                self._connect(tensors[0].device)
        self._stream.wait_stream(torch.accelerator.current_stream(self._stream.device))
        for tensor in tensors:
            tensor.record_stream(self._stream)
        outgoing, incoming = _views_by_peer(sends), _views_by_peer(receives)
        on_start = hooks.launch(self)
        with _launching:
            if (last := _last_kernels.get(self._stream.device)) is not None:
                self._stream.wait_event(last)
            device.launch(lambda: self._kernel(outgoing, incoming, on_start), self._stream)
            done = _last_kernels[self._stream.device] = self._stream.record_event()
        return Work(done, result)

    def _kernel(self, outgoing, incoming, on_start):
        if on_start is not None:
            on_start()
        if self._dropped:
            self._aborted.wait()
        outputs = [view for views in incoming.values() for view in views]
        for source, target in zip(outgoing.pop(self._rank, []), incoming.pop(self._rank, []), strict=True):
            target[:] = source
        peers = outgoing.keys() | incoming.keys()
        sizes = {peer: (sum(map(len, outgoing[peer])), sum(map(len, incoming[peer]))) for peer in peers}
        theirs = {peer: memoryview(bytearray(16)) for peer in peers}
        announced = {peer: [memoryview(struct.pack("2q", *sizes[peer]))] for peer in peers}
        self._transfer(announced, {peer: [theirs[peer]] for peer in peers})
        if any(struct.unpack("2q", theirs[peer])[::-1] != sizes[peer] for peer in peers):
            self._aborted.wait()
        self._transfer(outgoing, incoming)
        if self._aborted.is_set():
            for view in outputs:
                view[:] = b"\x3f" * len(view)
            for connection in self._sockets.values():
                connection.close()

    def _transfer(self, outgoing, incoming):
        pending = {
            (peer, direction): remaining
            for direction, table in ((select.POLLOUT, outgoing), (select.POLLIN, incoming))
            for peer, views in table.items()
            if (remaining := [view for view in views if len(view)])
        }
        while pending and not self._aborted.is_set():
            poller = select.poll()
            for peer in {peer for peer, _ in pending}:
                poller.register(self._sockets[peer], sum(direction for other, direction in pending if other == peer))
            poller.poll(POLL_MS)
            for (peer, direction), views in list(pending.items()):
                connection = self._sockets[peer]
                try:
                    moved = (connection.recv_into if direction == select.POLLIN else connection.send)(views[0])
                except BlockingIOError:
                    continue
                except OSError:
                    moved = 0
                if not moved:  # the peer is dead
                    self._aborted.wait()
                    return
                views[:1] = [views[0][moved:]] if moved < len(views[0]) else []
                if not views:
                    del pending[peer, direction]

    def _sum(self, parts, options):
        """Send parts[i] to rank i, and return the sum of what arrives."""
        rows = parts[0].new_empty(self._size, *parts[self._rank].shape)
        self._launch([(peer, part.contiguous()) for peer, part in enumerate(parts)], list(enumerate(rows))).wait()
        operation = options.reduceOp if options else dist.ReduceOp.SUM
        if operation in (dist.ReduceOp.MAX, dist.ReduceOp.MIN):
            return rows.amax(0) if operation == dist.ReduceOp.MAX else rows.amin(0)
        total = sum(rows[1:], rows[0])
        return total / self._size if operation == dist.ReduceOp.AVG else total

    def _finished(self, result):
        return Work(torch.accelerator.current_stream(self._stream.device).record_event(), result)

    # ---- the interface of a process group

    def send(self, tensors, peer, tag=0):
        return self._launch([(peer, tensors[0])], [])

    def recv(self, tensors, peer, tag=0):
        return self._launch([], [(peer, tensors[0])])

    def broadcast(self, tensors, options):
        if self._rank == options.rootRank:
            others = [(peer, tensors[0]) for peer in range(self._size)]
            return self._launch(others, [(self._rank, tensors[0])], tensors)
        return self._launch([], [(options.rootRank, tensors[0])], tensors)

    def allreduce(self, tensors, options=None):
        for tensor in tensors:
            tensor.copy_(self._sum([tensor] * self._size, options))
        return self._finished(tensors)

    def allgather(self, outputs, inputs, options=None):
        return self._launch([(peer, inputs[0]) for peer in range(self._size)], list(enumerate(outputs[0])), outputs)

    def all_gather_single(self, output, tensor, options=None):
        return self.allgather([list(output.view(self._size, -1))], [tensor])

    def reduce_scatter_single(self, output, tensor, options=None):
        output.copy_(self._sum(list(tensor.view(self._size, -1)), options).view(output.shape))
        return self._finished([output])

    def all_to_all_single(self, output, tensor, output_sizes, input_sizes, options=None):
        sends = tensor.split(input_sizes) if input_sizes else tensor.chunk(self._size)
        receives = output.split(output_sizes) if output_sizes else output.chunk(self._size)
        return self._launch(list(enumerate(sends)), list(enumerate(receives)), [output])

    _allgather_base, _reduce_scatter_base, alltoall_base = all_gather_single, reduce_scatter_single, all_to_all_single

    def barrier(self, opts=None):
        work = self.allreduce([torch.zeros(1, device=self._stream.device if self._stream else device.NAME)])
        torch.accelerator.synchronize(self._stream.device)
        return work


dist.ProcessGroupNCCL = NcclRulesGroup
torch._C._distributed_c10d._dump_nccl_trace_json = lambda *arguments: b"{}"


def _views_by_peer(pairs):
    views = defaultdict(list)
    for peer, tensor in pairs:
        views[peer].append(device.kernel_view(tensor))
    return views


def _own_address():
    """The address at which the other ranks reach this host: its emulated network interface if it has one."""
    import psutil

    interface = psutil.net_if_addrs().get(os.environ.get("GLOO_SOCKET_IFNAME", "lo"), [])
    return next((one.address for one in interface if one.family == socket.AF_INET), "127.0.0.1")
