"""The code's generator matrix, and recipes that compute requested shards from the available ones. No I/O.

    Code(4, 2).matrix       1 0 0 0        shard 0 … k-1: the data itself (a systematic code)
                            0 1 0 0
                            0 0 1 0
                            0 0 0 1
                            1 1 1 1        shard k: XOR of the data
                            1 c c c        shard k+1 …: a Cauchy matrix with scaled rows and columns

Entry (i, j) of a Cauchy matrix is 1 / (x_i + y_j), with all x and y distinct. Every square submatrix is invertible, and
scaling a row or column by a non-zero factor preserves that. Here x_i = k + i and y_j = j. The columns and then the rows
are scaled so that the first row and first column are all ones, which makes m = 1 XOR and k = 1 mirroring. Invariants:

- Any k rows of Code.matrix are invertible, so any k shards can reconstruct all others.
- The matrix depends only on k and m, and the matrix for a smaller m is a prefix of it.
- A recipe reads at most k shards, and none that it does not need.
"""

import functools
from dataclasses import dataclass, field
from typing import Final

from holdfast.proto.errors import ConfigError, SnapshotIncomplete

from .field import Matrix, combined, inverse, inverted, product, scaled, unit_row

SHARDS_MAX: Final = 64
"""The field allows 256, but no placement comes close even to this limit."""


@dataclass(frozen=True, slots=True)
class Code:
    """A code with k data shards and m parity shards. Raises ConfigError if they are out of range."""

    k: int
    m: int
    matrix: bytes = field(init=False, repr=False, compare=False)
    """(k+m) x k coefficients in row-major order. Processes can exchange it to confirm that they use the same code."""

    def __post_init__(self) -> None:
        if type(self.k) is not int or type(self.m) is not int or min(self.k, self.m) < 1 or self.n > SHARDS_MAX:
            raise ConfigError(
                f"an erasure code needs at least 1 data and 1 parity shard, and at most {SHARDS_MAX} together",
                data_shards=self.k,
                parity_shards=self.m,
            )
        object.__setattr__(self, "matrix", b"".join(_generator(self.k, self.m)))

    @property
    def n(self) -> int:
        return self.k + self.m

    def row(self, shard: int) -> bytes:
        """Return the coefficients that compute `shard` from the data."""
        return self.matrix[shard * self.k : (shard + 1) * self.k]


def _generator(k: int, m: int) -> Matrix:
    data = tuple(unit_row(at, k) for at in range(k))
    cauchy = [[inverse(x ^ y) for y in range(k)] for x in range(k, k + m)]
    columns = [inverse(entry) for entry in cauchy[0]]
    rows = [bytes(map(product, entries, columns)) for entries in cauchy]
    return data + tuple(scaled(row, inverse(row[0])) for row in rows)


@dataclass(frozen=True, slots=True)
class Recipe:
    """How to compute the requested shards. Each is in exactly one of `zeros`, `copies` and `targets`."""

    zeros: tuple[int, ...]
    """Requested shards that are all zeros."""
    copies: tuple[tuple[int, int], ...]
    """(from, to) pairs for requested shards that equal an available one."""
    targets: tuple[int, ...]
    """Requested shards that must be computed, one per row of `matrix`."""
    sources: tuple[int, ...]
    """The shards to read, one per column of `matrix`."""
    matrix: bytes


# Cached because shards are processed block by block, all with the same recipe.
@functools.lru_cache(maxsize=512)
def recipe(code: Code, given: frozenset[int], empty: frozenset[int], wanted: tuple[int, ...]) -> Recipe:
    """Return the recipe for `wanted` from the shards in `given` and the all-zero shards in `empty`.

    Raises SnapshotIncomplete if fewer than k shards are available.
    """
    used = _best(code, given, empty)
    rows = _rows(code, used, [shard for shard in wanted if shard not in given and shard not in empty])
    zeros = [shard for shard in wanted if shard in empty]
    copies = [(shard, shard) for shard in wanted if shard in given]
    computed = []
    for shard, row in rows.items():
        needed = [(source, factor) for source, factor in zip(used, row, strict=True) if factor and source in given]
        if not needed:
            zeros.append(shard)
        elif len(needed) == 1 and needed[0][1] == 1:
            copies.append((needed[0][0], shard))
        else:
            computed.append((shard, dict(needed)))
    sources = tuple(source for source in used if any(source in needed for _, needed in computed))
    return Recipe(
        zeros=tuple(zeros),
        copies=tuple(copies),
        targets=tuple(shard for shard, _ in computed),
        sources=sources,
        matrix=bytes(needed.get(source, 0) for _, needed in computed for source in sources),
    )


def _best(code: Code, given: frozenset[int], empty: frozenset[int]) -> list[int]:
    """Choose k shards: data before parity, to solve for fewer rows, and all-zero shards first, to avoid reads."""
    at_hand = given | empty
    if len(at_hand) < code.k:
        raise SnapshotIncomplete(
            f"{len(at_hand)} shards available, {code.k} needed",
            data_shards=code.k,
            parity_shards=code.m,
            missing=[shard for shard in range(code.n) if shard not in at_hand],
        )
    return sorted(at_hand, key=lambda shard: (shard >= code.k, shard in given, shard))[: code.k]


def _rows(code: Code, used: list[int], wanted: list[int]) -> dict[int, bytes]:
    """Return each wanted shard's coefficients over the `used` shards."""
    if not wanted:
        return {}
    from_used = inverted([code.row(shard) for shard in used])
    return {shard: combined(code.row(shard), from_used) for shard in wanted}
