"""Authenticates RPC connections between hosts: both sides prove that they have the job's token, and never send it.

Each proof is an HMAC over its side, the job and both nonces, so it cannot be reflected or replayed. The proofs do not
encrypt or sign the traffic that follows. With --encrypt-transfers, they and that traffic travel inside TLS.
"""

import hashlib
import hmac
import os
import socket
from typing import Any, Final

from holdfast.proto.errors import PeerLost, ProtocolViolation
from holdfast.proto.net.address import split
from holdfast.proto.net.tls.credentials import encrypts_transfers

from .rpc import Channel

MAGIC: Final = b"HFP1"
NONCE_BYTES: Final = 32
PROOF_BYTES: Final = 32
_SOCKET_BYTES: Final = 4 << 20


class Key:
    """The secret shared by a job's processes on all hosts. They prove that they have it and never send it."""

    def __init__(self, job: str, token: str) -> None:
        self._key = hashlib.sha256(b"holdfast protector\0" + token.encode()).digest()
        self._token = token
        self._job = hashlib.sha256(job.encode()).digest()

    def proof(self, role: bytes, first: bytes, second: bytes) -> bytes:
        """Compute the proof that `role` has the key, for the side that chose one of the nonces."""
        return hmac.digest(self._key, MAGIC + role + self._job + first + second, "sha256")

    def introduce(self, channel: Channel, host: str) -> None:
        """Run the client side of the handshake with `host`. Raises PeerLost if the server does not have the key."""
        if encrypts_transfers():
            channel.encrypt(self._token, dialed=host)
        mine = os.urandom(NONCE_BYTES)
        channel.send_raw(MAGIC + mine)
        answer = channel.payload(NONCE_BYTES + PROOF_BYTES)
        theirs, proof = answer[:NONCE_BYTES], answer[NONCE_BYTES:]
        if not hmac.compare_digest(proof, self.proof(b"server", mine, theirs)):
            raise PeerLost("the peer does not have the job key")
        channel.send_raw(self.proof(b"client", theirs, mine))

    def welcome(self, channel: Channel) -> dict[str, Any]:
        """Run the server side of the handshake. Raises ProtocolViolation if the caller is not part of the job."""
        if encrypts_transfers():
            channel.encrypt(self._token, dialed=None)
        begin = channel.payload(len(MAGIC) + NONCE_BYTES)
        if begin[: len(MAGIC)] != MAGIC:
            raise ProtocolViolation("the peer is not a Holdfast process")
        theirs, mine = begin[len(MAGIC) :], os.urandom(NONCE_BYTES)
        channel.send_raw(mine + self.proof(b"server", theirs, mine))
        if not hmac.compare_digest(channel.payload(PROOF_BYTES), self.proof(b"client", mine, theirs)):
            raise ProtocolViolation("the peer does not have the job key")
        return {"role": "peer"}


def connect(address: str, key: Key, *, patience_s: float) -> Channel:
    """Open an authenticated connection to a process on another host. Raises PeerLost on failure."""
    channel: Channel | None = None
    try:
        sock = socket.create_connection(split(address), timeout=patience_s)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _SOCKET_BYTES)
        channel = Channel(sock, patience_s)
        key.introduce(channel, split(address)[0])
    except (OSError, EOFError, ValueError, PeerLost) as error:
        if channel is not None:
            channel.close()
        reason = error.message if isinstance(error, PeerLost) else str(error) or type(error).__name__
        raise PeerLost("cannot reach a peer", address=address, reason=reason) from error
    return channel
