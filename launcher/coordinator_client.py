"""Questions to one coordinator: the client of whoever is no part of its job, or waits for it to listen."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import grpc
from google.protobuf.message import Message

from holdfast.proto.channel import CHANNEL, TOKEN_HEADER
from holdfast.proto.errors import PeerLost
from holdfast.proto.gen import control_pb2 as pb
from holdfast.proto.gen import control_pb2_grpc


class ControlClient:
    """Questions to one coordinator. Each call raises PeerLost with the reason if it does not answer in time."""

    def __init__(self, address: str, token: str) -> None:
        self.address = address
        self._channel = grpc.insecure_channel(address, options=CHANNEL)
        self._stub = control_pb2_grpc.ControlStub(self._channel)
        self._metadata = [(TOKEN_HEADER, token)]

    def status(self, timeout_s: float, *, wait: bool = False) -> dict[str, Any]:
        """What it knows of the job. `wait`: for one that is about to listen."""
        return state_of(self._call(self._stub.Status, pb.StatusRequest(), timeout_s, wait))

    def inject(self, rank: int, kind: str, number: int, timeout_s: float) -> bool:
        """Order a fault. Whether it was accepted."""
        return bool(
            self._call(self._stub.Inject, pb.InjectRequest(rank=rank, kind=kind, id=str(number)), timeout_s).accepted
        )

    def drain(self, target: str, timeout_s: float, *, undo: bool) -> tuple[str, str]:
        """Have a rank or a host leave the job, or come back. Why it cannot be, or ""; what happens."""
        request = pb.DrainRequest(target=target, undo=undo)
        reply = self._call(self._stub.Drain, request, timeout_s)
        return reply.refused, reply.told

    def _call(self, method: Any, request: Any, timeout_s: float, wait: bool = False) -> Any:
        try:
            return method(request, metadata=self._metadata, timeout=timeout_s, wait_for_ready=wait)
        except grpc.RpcError as error:
            raise PeerLost(str(error.details())) from None

    def close(self) -> None:
        """Give the connection back."""
        self._channel.close()

    def __enter__(self) -> ControlClient:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


def state_of(reply: pb.StatusReply) -> dict[str, Any]:
    """What a coordinator answered, as plain values in the order of the schema; of one that stands by only that."""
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
