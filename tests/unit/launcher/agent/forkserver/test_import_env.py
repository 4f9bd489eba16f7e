"""Finding the variables that a script sets before it imports torch, from its source."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from holdfast.launcher.agent.forkserver.import_env import Settings, apply, settings_of_program

OMP = "OMP_NUM_THREADS"


def settings_of(folder: Path, text: str) -> Settings:
    (folder / "train.py").write_text(text)
    return settings_of_program(str(folder / "train.py"), is_module=False)


@pytest.mark.parametrize(
    ("line", "setting"),
    [
        (f"os.environ['{OMP}'] = '2'", ("set", OMP, "2")),
        (f"os.environ['{OMP}'] = str(2)", ("set", OMP, "2")),
        (f"from os import environ; environ['{OMP}'] = '2'", ("set", OMP, "2")),
        (f"os.environ.setdefault('{OMP}', '2')", ("default", OMP, "2")),
        (f"os.environ.update({{'{OMP}': '2'}})", ("set", OMP, "2")),
        (f"os.environ.update({OMP}='2')", ("set", OMP, "2")),
        (f"os.putenv('{OMP}', '2')", ("set", OMP, "2")),
        ("del os.environ['TORCH_LOGS']", ("drop", "TORCH_LOGS", "")),
        ("os.environ.pop('TORCH_LOGS', None)", ("drop", "TORCH_LOGS", "")),
        ("os.environ['MKL_NUM_THREADS'] = '1'", ("set", "MKL_NUM_THREADS", "1")),
    ],
)
def test_constant_values_are_found(line: str, setting: tuple[str, str, str], tmp_path: Path) -> None:
    assert settings_of(tmp_path, f"import os\n{line}\nimport torch\n") == Settings((setting,))


@pytest.mark.parametrize(
    "line",
    [
        f"os.environ['{OMP}'] = str(os.cpu_count())",
        f"os.environ['{OMP}'] = f'{{2}}'",
        f"if os.cpu_count() > 4: os.environ['{OMP}'] = '4'",
        f"def f(n): os.environ['{OMP}'] = n\nf('2')",
        f"try: n = os.environ.setdefault('{OMP}', '2')\nfinally: pass",
    ],
)
def test_values_known_only_at_run_time_are_left_open(line: str, tmp_path: Path) -> None:
    assert settings_of(tmp_path, f"import os\n{line}\nimport torch\n") == Settings(open=OMP)


@pytest.mark.parametrize(
    "text",
    [
        f"import torch, os\nos.environ['{OMP}'] = '2'",
        f"import os\nfrom torch import nn\nos.environ['{OMP}'] = str(n)",
        "import os\nos.environ['MASTER_ADDR'] = host()\nos.environ['TORCHINDUCTOR_CACHE_DIR'] = place()\nimport torch",
        f"import os\nprint(os.environ['{OMP}'], os.environ.get('TORCH_LOGS'))\nimport torch",
        "x = (",
    ],
)
def test_settings_that_are_too_late_or_irrelevant_for_torch_are_ignored(text: str, tmp_path: Path) -> None:
    assert settings_of(tmp_path, text) == Settings()


def test_settings_after_the_import_count_for_lazily_loaded_parts_of_torch(tmp_path: Path) -> None:
    text = "import os, torch\nos.environ['TORCH_COMPILE_DISABLE'] = '1'\nos.environ['TORCH_LOGS'] = 'all'"
    assert settings_of(tmp_path, text) == Settings((("set", "TORCH_COMPILE_DISABLE", "1"),))


def test_modules_beside_the_script_are_read_in_import_order(tmp_path: Path) -> None:
    (tmp_path / "conf").mkdir()
    (tmp_path / "conf" / "__init__.py").write_text("from . import threads\nimport train\n")
    (tmp_path / "conf" / "threads.py").write_text(f"import os\nos.environ['{OMP}'] = '3'\n")
    (tmp_path / "model.py").write_text("import torch\n")
    (tmp_path / "late.py").write_text("import os\nos.environ['TORCH_LOGS'] = 'all'\n")
    assert settings_of(tmp_path, "import conf, model, late") == Settings((("set", OMP, "3"),))
    assert settings_of(tmp_path, "import model, conf") == Settings()


def test_a_module_is_found_without_being_imported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "pack" / "inner").mkdir(parents=True)
    (tmp_path / "pack" / "__init__.py").write_text("raise AssertionError('imported')")
    (tmp_path / "pack" / "conf.py").write_text(f"import os\nos.environ['{OMP}'] = '3'\n")
    for name in ("pack/train.py", "pack/inner/__main__.py"):
        (tmp_path / name).write_text("import pack.conf\nimport torch\n")
    monkeypatch.syspath_prepend(tmp_path)
    for name in ("pack.train", "pack.inner"):
        assert settings_of_program(name, is_module=True) == Settings((("set", OMP, "3"),)), name
    for name in ("pack.nowhere", "nowhere"):
        assert settings_of_program(name, is_module=True) == Settings()


def test_settings_are_applied_as_the_script_would(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("A_TEST", "B_TEST", "C_TEST"):
        monkeypatch.setenv(name, "outside")
    monkeypatch.delenv("C_TEST")
    apply([("set", "A_TEST", "1"), ("default", "A_TEST", "2"), ("drop", "B_TEST", ""), ("default", "C_TEST", "3")])
    assert [os.environ.get(name) for name in ("A_TEST", "B_TEST", "C_TEST")] == ["1", None, "3"]
