"""Fixtures shared by the saver's tests."""

from support.saver import page, shelf
from support.saver_hosts import runs, team

__all__ = ["page", "runs", "shelf", "team"]
