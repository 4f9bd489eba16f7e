"""Keeps an error in reading the user's objects from reaching the script, which would not have had it under torchrun."""

import logging

from holdfast.proto.errors import HoldfastError

log = logging.getLogger(__name__)


class Contained:
    """Ends a block at its error. The block meets objects of any class, which other threads may be changing."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        if not isinstance(error, Exception) or isinstance(error, HoldfastError):
            return False
        log.debug("the search for state has failed", exc_info=error)
        return True
