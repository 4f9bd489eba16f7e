"""Deprecated: the implementation of `protect()` is in `holdfast.runtime.protect`."""
