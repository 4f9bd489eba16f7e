"""Compare the erasure codec with memcpy, with pyeclib's own API and with zfec.

All candidates process the same warm data in one thread and take turns in a seeded random order. Rates count data bytes,
for both encoding and decoding. Ratios compare median wall and CPU times, with the 10th and 90th percentiles of the
per-turn ratios. A ratio to memcpy can exceed 1, because memcpy writes k shards and a codec only m.

`decode` rebuilds m lost data shards in place and `decode_one` rebuilds one. `encode_blocks` encodes block by block, as
a pipeline would. pyeclib and zfec allocate their output on each call, so they get segments of --segment-kb per shard,
which is faster for them, and an allocator that retains freed memory. pyeclib's decode also copies the surviving shards.
A library that is not installed is reported and skipped.

Goals: encode / memcpy >= 0.8 and decode / memcpy >= 0.7.
"""

import argparse
import ctypes
import json
import statistics
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from holdfast.benchmarks.harness.rows import Line, exec_row, option, row
from holdfast.benchmarks.harness.timing import ratio, shuffled_turns
from holdfast.ckpt.parity.erasure import BLOCK_BYTES, Code, decode, encode
from holdfast.proto.errors import HoldfastError

GOALS = {"encode": 0.8, "encode_blocks": 0.8, "decode": 0.7, "decode_one": 0.7}
M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3


@dataclass(frozen=True)
class Stripe:
    """One stripe in memory, with warm output buffers."""

    code: Code
    data: list[Any]
    parity: list[Any]
    rebuilt: list[Any]

    @property
    def data_bytes(self) -> int:
        return self.code.k * self.data[0].nbytes

    @property
    def lost(self) -> list[int]:
        """The data shards that decoding rebuilds."""
        return list(range(min(self.code.k, self.code.m)))


OURS = "isa-l"
Candidates = dict[tuple[str, str], Callable[[], object]]
"""(engine, operation) -> the function to time."""


def make_stripe(code: Code, megabytes: int, segment_bytes: int) -> Stripe:
    nbytes = max(1, megabytes * 1_000_000 // code.k // segment_bytes) * segment_bytes
    chance = np.random.default_rng(0)
    data = [chance.integers(0, 256, nbytes, np.uint8) for _ in range(code.k)]
    parity = [np.ones(nbytes, np.uint8) for _ in range(code.m)]
    encode(code, data, parity)
    return Stripe(code, data, parity, [np.ones(nbytes, np.uint8) for _ in range(code.k)])


def ours(stripe: Stripe) -> Candidates:
    code, data, name = stripe.code, stripe.data, OURS
    scratch = [np.ones_like(shard) for shard in stripe.parity]
    shards = {**dict(enumerate(data)), **{code.k + at: shard for at, shard in enumerate(stripe.parity)}}

    def by_blocks() -> None:
        for start in range(0, data[0].nbytes, BLOCK_BYTES):
            block = slice(start, start + BLOCK_BYTES)
            encode(code, [shard[block] for shard in data], [shard[block] for shard in scratch])

    def rebuild(lost: list[int]) -> None:
        have = {shard: buffer for shard, buffer in shards.items() if shard not in lost}
        decode(code, have, {shard: stripe.rebuilt[shard] for shard in lost})

    rebuild(stripe.lost)
    assert all(np.array_equal(stripe.rebuilt[shard], data[shard]) for shard in stripe.lost)
    return {
        (name, "encode"): lambda: encode(code, data, scratch),
        (name, "encode_blocks"): by_blocks,
        (name, "decode"): lambda: rebuild(stripe.lost),
        (name, "decode_one"): lambda: rebuild(stripe.lost[:1]),
    }


def pyeclib_api(stripe: Stripe, segment_bytes: int) -> Candidates:
    from pyeclib.ec_iface import ECDriver

    code = stripe.code
    driver = ECDriver(k=code.k, m=code.m, ec_type="isa_l_rs_cauchy")
    segments = [
        b"".join(shard[start : start + segment_bytes].tobytes() for shard in stripe.data)
        for start in range(0, stripe.data[0].nbytes, segment_bytes)
    ]
    kept = [driver.encode(segment)[len(stripe.lost) :] for segment in segments]
    assert driver.decode(kept[0]) == segments[0]

    def encode_all() -> None:
        for segment in segments:
            driver.encode(segment)

    def decode_all() -> None:
        for fragments in kept:
            driver.decode(fragments)

    return {("pyeclib", "encode"): encode_all, ("pyeclib", "decode"): decode_all}


def zfec_api(stripe: Stripe, segment_bytes: int) -> Candidates:
    import zfec

    code, lost = stripe.code, stripe.lost
    encoder, decoder = zfec.Encoder(code.k, code.n), zfec.Decoder(code.k, code.n)
    starts = range(0, stripe.data[0].nbytes, segment_bytes)
    segments = [tuple(memoryview(shard)[start : start + segment_bytes] for shard in stripe.data) for start in starts]
    parity = tuple(range(code.k, code.n))
    numbers = (*range(len(lost), code.k), *parity[: len(lost)])
    kept = [(*segment[len(lost) :], *encoder.encode(segment, parity)[: len(lost)]) for segment in segments]
    assert [bytes(shard) for shard in decoder.decode(kept[0], numbers)] == [bytes(shard) for shard in segments[0]]

    def encode_all() -> None:
        for segment in segments:
            encoder.encode(segment, parity)

    def decode_all() -> None:
        for shards in kept:
            decoder.decode(shards, numbers)

    return {("zfec", "encode"): encode_all, ("zfec", "decode"): decode_all}


def keep_freed_memory() -> None:
    """Stop glibc from returning large blocks to the system, since reallocation would dominate the baselines' time."""
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None:
        mallopt(M_MMAP_THRESHOLD, 1 << 30)
        mallopt(M_TRIM_THRESHOLD, 1 << 30)


def run_code(code: Code, arguments: argparse.Namespace) -> list[dict[str, Any]]:
    segment_bytes = arguments.segment_kb << 10
    stripe = make_stripe(code, arguments.megabytes, segment_bytes)
    copied = [np.ones_like(shard) for shard in stripe.data]

    def memcpy() -> None:
        for target, source in zip(copied, stripe.data, strict=True):
            np.copyto(target, source)

    candidates: Candidates = {("memcpy", "copy"): memcpy, **ours(stripe)}
    missing = []
    for name, api in (("pyeclib", pyeclib_api), ("zfec", zfec_api)):
        try:
            candidates |= api(stripe, segment_bytes)
        except ImportError:
            missing.append(name)
    split = shuffled_turns(candidates, arguments.turns, arguments.seed)
    lines = []
    for (name, operation), spent in split.items():
        line: dict[str, Any] = {"benchmark": "erasure", "k": code.k, "m": code.m, "engine": name}
        line |= {"operation": operation, "data_mb": round(stripe.data_bytes / 1e6, 1), "turns": arguments.turns}
        line["gb_s"] = {of: round(stripe.data_bytes / statistics.median(spent[of]) / 1e9, 2) for of in spent}
        if name != "memcpy":
            line["over_memcpy"] = {of: ratio(split["memcpy", "copy"][of], spent[of]) for of in spent}
        if name == OURS:
            line["goal"] = GOALS[operation]
            for peer in {"pyeclib", "zfec"} & {other for other, what in split if what == operation}:
                line[f"over_{peer}"] = {of: ratio(split[peer, operation][of], spent[of]) for of in spent}
        lines.append(line)
    return lines + [{"benchmark": "erasure", "k": code.k, "m": code.m, "not_installed": name} for name in missing]


def code_of(text: str) -> Code:
    k, _, m = text.partition(",")
    try:
        return Code(int(k), int(m))
    except HoldfastError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


@row(
    option("--codes", nargs="+", type=code_of, default=[Code(2, 1), Code(4, 2), Code(6, 2), Code(8, 3)]),
    option("--megabytes", type=int, default=192, help="data per stripe; the default of 192 exceeds the caches"),
    option("--turns", type=int, default=15),
    option("--segment-kb", type=int, default=64, help="size per shard and call for pyeclib and zfec (64)"),
    option("--seed", type=int, default=0),
    option("--json", action="store_true", help="print JSON lines"),
    option("--out", type=Path, help="write the JSON lines to this file"),
    prints_json=lambda arguments: arguments.json,
)
def main(arguments: argparse.Namespace) -> Iterator[Line]:
    keep_freed_memory()
    lines = [line for code in arguments.codes for line in run_code(code, arguments)]
    if arguments.out:
        arguments.out.write_text("".join(json.dumps(line) + "\n" for line in lines))
    yield from lines


if __name__ == "__main__":
    exec_row("erasure")
