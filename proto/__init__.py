"""Definitions that all Holdfast processes share: messages, the plan, recovery decisions, errors and the lease page.

This package imports neither torch nor any other Holdfast package, and only `inputs`, `tls`, `repeat` and `linux` do
I/O. Any process may import it, including the snapshot manager and the coordinator, which must start in milliseconds.
"""

if __name__ != "holdfast.proto":
    raise ImportError(f"import holdfast.proto, not {__name__}: the checkout itself is on sys.path")
