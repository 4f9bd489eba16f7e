"""A recorded pass spares a launch its drill only while the code, the libraries and the layout are the same."""

import sys
import types

import pytest

from holdfast.runtime.heuristics.drill.pass_record import NAME, read_pass, write_pass


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """The module was imported during training, so a new launch has not loaded it when it reads the record."""
    module = types.ModuleType("drilled_losses")
    module.__file__ = str(tmp_path / "losses.py")
    (tmp_path / "losses.py").write_text("WEIGHT = 1")
    monkeypatch.syspath_prepend(tmp_path)
    with monkeypatch.context() as training:
        training.setitem(sys.modules, module.__name__, module)
        write_pass(str(tmp_path), "2 ranks", ["tokens"])
    return tmp_path


def test_the_same_layout_gets_the_pass_with_its_lost_variables(folder):
    assert read_pass(str(folder), "2 ranks").lost == ("tokens",)
    assert read_pass(str(folder), "3 ranks") is None


@pytest.mark.parametrize(
    ("name", "text"),
    [("losses.py", "WEIGHT = 2"), ("library-2.0.dist-info", ""), (NAME, '{"code": '), (NAME, "[]"), (NAME, "{}")],
)
def test_other_code_another_library_or_a_damaged_record_means_another_drill(folder, name, text):
    (folder / name).write_text(text)
    assert read_pass(str(folder), "2 ranks") is None
