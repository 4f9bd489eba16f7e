"""When a rank searches a library for the private names that it needs."""

import pytest

from holdfast.proto.errors import ConfigError
from holdfast.runtime.base.compat.library import Library, Use
from holdfast.runtime.base.requirements import require

USES = (Use(("feature",), "pytest", "_absent"),)


def test_a_replacement_repeats_the_search_only_for_an_untested_version(monkeypatch):
    tested = Library("pytest", "1.0", "99.0", USES)
    with pytest.raises(ConfigError, match="_absent"):
        require(tested, "feature")
    monkeypatch.setenv("HOLDFAST_INCARNATION", "1")
    require(tested, "feature")
    with pytest.raises(ConfigError, match="_absent"):
        require(Library("pytest", "1.0", "2.0", USES), "feature")
