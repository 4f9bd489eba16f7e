"""A script that chooses the address of torch's store is recognized, or it would wait for a store that nobody opens."""

from __future__ import annotations

from pathlib import Path

import pytest

from holdfast.launcher.agent.forkserver.import_env import opens_store

SETUP = "import os\ndef setup():\n    os.environ['MASTER_PORT'] = '12355'\n"


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        (SETUP, True),
        ("import torch\nfrom utils import setup\n", True),
        ("import torch\ndef main():\n    from helpers import ddp\n", True),
        ("import torch, helpers\nprint(os.environ['MASTER_PORT'])\n", False),
        ("import holdfast\n", False),
        ("import utils(\n", False),
    ],
)
def test_the_script_and_the_modules_that_it_imports_from_its_folder_count(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: str, expected: bool
) -> None:
    (tmp_path / "helpers").mkdir()
    for name in ("utils.py", "helpers/ddp.py", "holdfast.py"):
        (tmp_path / name).write_text(SETUP)
    (tmp_path / "own_train.py").write_text(script)
    monkeypatch.setattr("sys.path", [str(tmp_path)])
    assert opens_store(str(tmp_path / "own_train.py"), is_module=False) == expected
    assert opens_store("own_train", is_module=True) == expected
