"""The host memory that protection needs. `doctor`, `plan`, `advise` and a job's start-up check all use this rule."""


def protection_bytes(state_bytes: float, parity_fraction: float = 0.0) -> int:
    """Return the least memory that protects this much state: two snapshots, and the parity of both.

    One snapshot stays complete while the other is written. A checkpoint needs no copy, and spare buffers are optional.

    Args:
        state_bytes: The size of one snapshot of the ranks concerned.
        parity_fraction: The bytes of parity for each byte of state, which is M/K with even states.
    """
    return round(2 * state_bytes * (1 + parity_fraction))
