"""Records of a simulated run, for the tests of the reporting tools."""

from pathlib import Path
from typing import Any

from holdfast.launcher.event_log import records_folder
from holdfast.launcher.records.steps import STEP

from support.synthetic_records import SyntheticRecords


class SyntheticRun(SyntheticRecords):
    """Synthetic records in `folder`, laid out as the launcher writes them."""

    def __init__(self, folder: Path, ranks: int = 4, job: str = "synthetic", **start: Any) -> None:
        events = folder / "events.jsonl"
        super().__init__(events, records_folder(events), STEP, ranks, job, **start)
