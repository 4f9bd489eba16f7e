"""Erasure coding of equal-length shards: k data and m parity shards, any k of which can reconstruct the rest.

    data 0 … k-1 ── encode ──▶ parity k … k+m-1          m = 1 is XOR, k = 1 is mirroring
    any k shards ── decode ──▶ the requested shards      written directly to their destination

    codec     validates buffers, and runs the engine       matrix  chooses shards and coefficients
    isal      the engine: Intel's ISA-L through ctypes     field   arithmetic in GF(2^8)

This package does not detect corruption. Callers verify digests and treat a corrupt shard as missing. All processes of a
job must use the same matrix, so it is identical on every machine and in every release.
"""

from .codec import BLOCK_BYTES, decode, encode
from .isal import engine
from .matrix import Code

__all__ = ["BLOCK_BYTES", "Code", "decode", "encode", "engine"]
