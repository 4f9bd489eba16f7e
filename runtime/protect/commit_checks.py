"""The checks before a script's step is counted. Each may warn, or end the script."""

from collections.abc import Sequence
from dataclasses import dataclass

from torch.nn import Module

from ..base.observer import LoopObserver
from ..base.rank.session import Session
from .loop_warnings import LoopWarnings
from .restart.import_reporter import ImportReporter
from .restorer import Restorer
from .snapshot.sequence import Turn
from .uneven_inputs import JoinWatch


@dataclass(frozen=True, kw_only=True, eq=False)
class CommitChecks:
    """`by_script` is false in a framework's loop."""

    session: Session
    turn: Turn
    joins: JoinWatch
    restorer: Restorer
    observers: Sequence[LoopObserver]
    imports: ImportReporter
    warnings: LoopWarnings
    modules: list[Module]
    by_script: bool
    has_hooks: bool

    def before_step(self) -> None:
        """End the script unless this loop may run another step."""
        self.turn.may_train(has_memory=self.by_script)

    def before_update(self, *, in_loop: bool) -> None:
        """Warn if many updates pass without a commit."""
        self.warnings.updating(in_loop=in_loop)

    def before_explicit_commit(self) -> None:
        """A script's own calls of commit() may contradict the step of another framework's checkpoint."""
        if self.by_script:
            self.restorer.check_counts(within_body=True)

    def admit(self, step: int, *, updated: bool, is_first: bool) -> None:
        """Return only if the job can accept the step."""
        self.turn.may_train(has_memory=self.by_script)
        self.joins.committing(step)
        self.session.injector.at("commit", step)
        if updated:
            self.restorer.check_rates()
        if is_first:
            for observer in self.observers:
                observer.admitted()
            self.imports.report()
            self.restorer.end_setup()
            self.warnings.check_devices(self.modules)
        restarted = is_first and self.restorer.source in ("memory", "parity")
        self.warnings.committing(restarted=restarted, hooked=self.has_hooks)
