"""The list of a script's imports only speeds up recoveries, so making it must not import anything."""

import sys
from types import ModuleType

import pytest

from holdfast.runtime.protect.restart.import_reporter import FEW_MODULES, imported


def test_a_lazy_module_is_left_alone(monkeypatch):
    class Lazy(ModuleType):
        def __getattribute__(self, name):
            pytest.fail(f"{name} was looked up")

    before = len(sys.modules)
    names = [f"toolkit{number}" for number in range(FEW_MODULES + 1)]
    with monkeypatch.context() as patch:
        for name in names:
            patch.setitem(sys.modules, name, module := ModuleType(name))
            module.__file__ = f"/site-packages/{name}.py"
        patch.setitem(sys.modules, "toolkit_extra", Lazy("toolkit_extra"))
        patch.setitem(sys.modules, "toolkit_absent", None)
        found = imported(before)
    assert found == names
