"""A subset of tests/long/checkpoint_faults.py: seeded damage is located, and crafted pickles are not executed."""

import random
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from holdfast.ckpt.formats import open_any
from holdfast.ckpt.universal.errors import CheckpointError, UnsafeError
from holdfast.ckpt.universal.tools.verify import verify
from holdfast.ckpt.universal.write.staging import WriteOptions

from support import universal as helpers
from support.corruption import KINDS, bomb, spoil, zipped


@pytest.mark.parametrize("kind", sorted(set(KINDS)))
def test_seeded_damage_is_found_in_its_file_at_its_byte(kind: str, tmp_path: Path) -> None:
    plain = helpers.save(tmp_path / "plain", options=WriteOptions(fsync=False, id="a" * 32)).root
    later = helpers.save(tmp_path / "later", seed=1, options=WriteOptions(fsync=False, id="b" * 32)).root
    for seed in range(8):
        home = Path(shutil.copytree(plain, tmp_path / f"c{seed}"))
        spoilt = spoil(home, kind, random.Random(seed), later)
        found = [one for one in verify(home) if one.file == spoilt.file]
        assert found, (seed, spoilt, verify(home))
        if spoilt.at >= 0 and spoilt.file not in ("MANIFEST.json", "COMMIT"):
            assert (found[0].name, found[0].state) == spoilt.tensor
            assert found[0].start <= spoilt.at < found[0].stop


def test_no_crafted_pickle_is_executed(tmp_path: Path) -> None:
    canary, refused = tmp_path / "canary", list[CheckpointError]()
    for seed in range(120):
        (tmp_path / "a.pt").write_bytes(zipped(bomb(random.Random(seed), canary)))
        try:
            open_any(tmp_path / "a.pt")
        except CheckpointError as error:
            refused.append(error)
        assert not canary.exists(), seed
    assert [error for error in refused if "\n" in str(error)] == []
    assert sum(isinstance(error, UnsafeError) for error in refused) > 40, "they are told by what they would call"


@pytest.mark.job
def test_the_fault_campaign_injects_disk_faults_into_saves_and_conversions() -> None:
    script = Path(__file__).resolve().parents[4] / "tests" / "long" / "checkpoint_faults.py"
    ended = subprocess.run([sys.executable, script, "--only", "kill", "--kill", "2"], capture_output=True, text=True)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert "| kill | 2 | 0 | convert 1, save 1 |" in ended.stdout
