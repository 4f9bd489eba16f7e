"""Tells the user how a pipeline differs from the checkpoint that it has resumed from."""

import logging
from dataclasses import asdict

from ...base.rank.session import Session
from ...base.recovery.disk import Checkpoints
from ...base.recovery.settings import ResumeReport
from ..comm.group import Group, allgather_json

log = logging.getLogger(__name__)


def log_resume_report(checkpoints: Checkpoints, group: Group, session: Session, step: int) -> None:
    """Log and record the reports of all ranks as one, because their stages have different settings. Collective."""
    rows = allgather_json(group, asdict(checkpoints.report))
    checkpoints.report = ResumeReport()
    combined = ResumeReport()
    for rank in sorted(rows):
        combined.add(ResumeReport(**rows[rank]))
    if group.rank == min(rows) and (text := combined.text()):
        log.warning("%s", text)
        session.changed_settings(step, combined.differences)
