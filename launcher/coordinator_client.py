"""A client for single requests to a coordinator, from outside the job or while waiting for it to listen."""

import os
from collections.abc import Mapping, Sequence
from typing import Any

import grpc
from google.protobuf.message import Message

from holdfast.proto.closing import Closing
from holdfast.proto.errors import PeerLost
from holdfast.proto.gen import control_pb2 as pb
from holdfast.proto.gen import control_pb2_grpc
from holdfast.proto.net.tls.channels import call_metadata, open_channel, refusal_in

from .job_registry import JobEntry


class ControlClient(Closing):
    """A connection to one coordinator. Each call raises PeerLost, with the reason, if it fails or times out."""

    def __init__(self, address: str, token: str) -> None:
        self.address = address
        self._channel = open_channel(address, token)
        self._stub = control_pb2_grpc.ControlStub(self._channel)
        self._metadata = call_metadata(token)

    def status(self, timeout_s: float, *, wait: bool = False) -> dict[str, Any]:
        """Return the job's status. With `wait`, allow for a coordinator that is not listening yet."""
        return state_of(self._call(self._stub.Status, pb.StatusRequest(), timeout_s, wait))

    def inject(self, rank: int, kind: str, number: int, timeout_s: float) -> bool:
        """Order a fault. Returns whether the order was accepted."""
        return bool(
            self._call(self._stub.Inject, pb.InjectRequest(rank=rank, kind=kind, id=str(number)), timeout_s).accepted
        )

    def drain(self, target: str, timeout_s: float, *, undo: bool) -> tuple[str, str]:
        """Drain a rank or a host, or undo that. Returns a refusal (empty if accepted) and a description."""
        request = pb.DrainRequest(target=target, undo=undo)
        reply = self._call(self._stub.Drain, request, timeout_s)
        return reply.refused, reply.told

    def _call(self, method: Any, request: Any, timeout_s: float, wait: bool = False) -> Any:
        try:
            return method(request, metadata=self._metadata, timeout=timeout_s, wait_for_ready=wait)
        except grpc.RpcError as error:
            raise PeerLost(refusal_in(error) or str(error.details())) from None

    def close(self) -> None:
        """Close the connection."""
        self._channel.close()


def client_of(job: JobEntry) -> ControlClient:
    """Connect to a job on this machine. This process uses the job's certificates from then on."""
    os.environ.update(job.tls)
    return ControlClient(job.coordinator, job.token)


def state_of(reply: pb.StatusReply) -> dict[str, Any]:
    """Convert a status reply to plain values, in schema order. A follower reports only its job and role."""
    if reply.standby:
        return {"job": reply.job, "standby": True}
    found: dict[str, Any] = _plain(reply)
    del found["standby"]
    return found


def _plain(item: Any) -> Any:
    if isinstance(item, Message):
        there = {one.name: not one.has_presence or item.HasField(one.name) for one in item.DESCRIPTOR.fields}
        return {name: _plain(getattr(item, name)) if known else None for name, known in there.items()}
    if isinstance(item, Mapping):
        return {key: item[key] for key in sorted(item)}
    if isinstance(item, Sequence) and not isinstance(item, str):
        return [_plain(one) for one in item]
    return item
