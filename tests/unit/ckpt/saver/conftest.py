"""Fixtures shared by the saver's tests."""

from support.saver import fake_manager, page
from support.saver_hosts import runs, team

__all__ = ["fake_manager", "page", "runs", "team"]
