"""Refuses a script that has no protected loop yet."""

from collections.abc import Collection
from typing import NoReturn

from holdfast.proto.errors import ConfigError

from ..base.compat.library import Library
from ..base.rank.session import Session
from ..base.requirements import require


def refuse(reason: str) -> NoReturn:
    """See Session.refuse()."""
    (Session.latest or Session.from_environment(own_loop=True)).refuse(ConfigError(reason))


def refuse_unless_supported(feature: str, *libraries: Library, classes: Collection[str] | None = None) -> None:
    """Refuse the script if one of the libraries lacks a private name that `feature` needs."""
    try:
        for library in libraries:
            require(library, feature, classes)
    except ConfigError as error:
        refuse(str(error))
