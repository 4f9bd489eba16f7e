"""The simulated agent of a `protect()` script, after Replacer.adopt, Spawner and WarmStandbys."""

from holdfast.launcher.agent.ranks.spawner import CATCH_UP_STEPS
from holdfast.launcher.messages import WarmRanks
from holdfast.proto.messages.agent import Adopt, RankStarted

from .process import Process
from .script_process import ScriptProcess
from .services import Agent


class ScriptAgent(Agent):
    """Starts processes only when the coordinator orders it."""

    order = Adopt(0, 0, 0)  # the newest order, with the store that applies to all processes that start from now on
    opened = ""
    standbys = WarmRanks()
    newest = 0  # starts of older incarnations are cancelled

    def attach(self, ranks: range) -> None:
        self.early = self.early or []  # until a rank reaches protect(), a failure is torchrun's to handle
        super().attach(ranks)

    def adopt(self, order: Adopt) -> None:
        if order.policy.coordinated:
            store = order.store or self.world.stores.open(self)
            self.order = Adopt(0, 0, 0, store=store, policy=order.policy, warm=order.warm)
            self.newest = order.incarnation
            self.report_standbys(WarmRanks())
            if (process := self.running.pop(order.rank, None)) is not None:
                process.end()
        super().adopt(order)

    def start(self, rank: int, incarnation: int) -> None:
        if self.alive and self.slots.get(rank) == incarnation - 1 and incarnation >= self.newest:
            self.slots[rank] = incarnation
            self.running[rank] = ScriptProcess(self, rank, incarnation)
            self.say(RankStarted(rank, incarnation, 1, "warm" if self.order.warm else "fresh", self.order.store))

    def replace(self, process: Process) -> None:
        """The coordinator decides which ranks restart."""

    def beat(self) -> None:
        super().beat()
        ranks = self.running.values()
        caught_up = all(one.in_group() and one.live >= one.form.resume_step + CATCH_UP_STEPS for one in ranks)
        if self.world.scenario.warm and ranks and caught_up:
            self.report_standbys(WarmRanks(tuple(sorted(self.running)), self.world.size))

    def report_standbys(self, standbys: WarmRanks) -> None:
        if standbys != self.standbys:
            self.standbys = standbys
            self.say(standbys)
