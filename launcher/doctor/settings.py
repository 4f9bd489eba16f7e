"""What `holdfast doctor` was asked to check. The values are plain, because they reach another process as JSON."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """The checked options of this host. A size or rate of 0 was not given."""

    ranks: int
    checkpoint_dir: str
    state_bytes: int
    copy_gb_per_s: float
    network_gb_per_s: float
    jobs: bool
    timeout_s: float
