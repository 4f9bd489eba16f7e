"""How the supervisor handles early orders, deadlocked ranks, fencing and a stopped job."""

import signal
import threading
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from holdfast.launcher.agent.control.client import CoordinatorSession, Hooks
from holdfast.launcher.agent.ranks import spawner as starter_module
from holdfast.launcher.agent.ranks.supervisor import Supervisor
from holdfast.launcher.agent.ranks.watcher import Slot, SlotState
from holdfast.launcher.messages import Host, Topology
from holdfast.launcher.options import JobOptions
from holdfast.proto.errors import ConfigError, HoldfastError, JobFailed
from holdfast.proto.lease import PAGE_BYTES, LeasePage, Word
from holdfast.proto.messages.agent import Beat, StopJob
from holdfast.proto.messages.rank import RestartPolicy
from holdfast.runtime.base.rank.shutdown import Stopping


def starting() -> tuple[Supervisor, list[Any], list[Any]]:
    """A supervisor without ranks yet, the messages that it sends to the coordinator, and the timers that it sets."""
    told: list[Any] = []
    later: list[Any] = []
    loop: Any = SimpleNamespace(post=lambda act: act(), later=lambda seconds, act: later.append((seconds, act)))
    loop.rest = lambda seconds: None
    session: Any = SimpleNamespace(send=lambda failed: told.append((failed.reason, failed.waits)), me=Host(0))
    return Supervisor(loop, session, JobOptions(budget=3), "here"), told, later


@pytest.mark.parametrize(("code", "kind"), [(1, JobFailed), (2, ConfigError)])
def test_a_stop_takes_effect_before_the_ranks_have_started(code: int, kind: type[HoldfastError]) -> None:
    supervisor, _, _ = starting()
    supervisor.on_order(StopJob(code, "host b: no folder"))
    stop = supervisor.view().stop
    assert type(stop) is kind
    assert "host b: no folder" in str(stop)


def test_other_orders_are_deferred_until_the_ranks_start_and_keep_their_order() -> None:
    supervisor, _, _ = starting()
    heard: list[int] = []
    supervisor.on_topology = lambda told: heard.append(told.number)
    for number in (1, 2):
        supervisor.on_order(Topology(number, {}))
    assert heard == []
    supervisor.attach({}, [], {}, 0)
    assert heard == [1, 2]
    supervisor.freeze()
    supervisor.on_order(Topology(3, {}))
    assert heard == [1, 2]


def test_a_refusing_host_exits_on_the_stop_order_with_its_own_reason() -> None:
    supervisor, told, later = starting()
    supervisor.refuse("no folder")
    assert told == [("no folder", True)]
    assert supervisor.view().stop is None, "the others must know first"
    supervisor.on_order(StopJob(1, "host here: no folder"))
    stop = supervisor.view().stop
    assert type(stop) is ConfigError
    assert str(stop) == "no folder"
    ((seconds, _),) = later
    assert seconds == 30.0
    alone, _, later = starting()
    alone.refuse("no folder")
    later[0][1]()
    assert type(alone.view().stop) is ConfigError, "no leader answered in time"


def test_a_stopped_script_whose_handler_only_sets_a_flag_runs_on_to_its_own_exit() -> None:
    supervisor, _, _ = starting()
    pages = [LeasePage(memoryview(bytearray(PAGE_BYTES))) for _ in range(2)]
    killed: list[int] = []
    lives = SimpleNamespace(poll=lambda: None)
    slots = {
        rank: SimpleNamespace(
            state=SlotState.RUNNING,
            proc=lives,
            page=SimpleNamespace(lease=page),
            hello=True,
            kill=partial(killed.append, rank),
        )
        for rank, page in enumerate(pages)
    }
    supervisor.watcher.slots = slots  # type: ignore[assignment]
    pages[0].set(Word.OWN_END, 1 << (signal.SIGUSR1 - 1))
    pages[1].set(Word.OWN_END, 1 << (signal.SIGTERM - 1))
    between_steps = [threading.Thread(target=Stopping(page).border, daemon=True) for page in pages]
    for page in pages:
        page.set(Word.STOP_REQUEST, 1)
    for thread in between_steps:
        thread.start()
    supervisor.watcher.settle(1.0, signal.SIGTERM, stored=dict)
    assert killed == [0]
    between_steps[1].join(60)
    assert [thread.is_alive() for thread in between_steps] == [True, False]
    pages[0].set(Word.STOP_REQUEST, 0)


def test_a_fenced_host_without_ranks_gives_up_its_number_too() -> None:
    """Otherwise it would keep reconnecting under the old number, be refused each time, and never get a rank."""
    supervisor, _, _ = starting()
    fenced: list[bool] = []
    supervisor._session = SimpleNamespace(fenced=lambda held: fenced.append(True))  # type: ignore[assignment]
    supervisor.attach({}, [], {}, 0)
    supervisor.fence("the other hosts declared this host lost")
    assert fenced


def test_a_rank_that_trains_again_after_its_last_step_is_watched_again() -> None:
    """A script may have several loops. There is no timeout between them, but there is one inside each."""
    supervisor, _, _ = starting()
    slot: Any = SimpleNamespace(rank=0, done=False)
    supervisor.watcher.slots[0] = slot
    for done in (True, False, True):
        supervisor._on_message(0, {"done": done})
        assert slot.done is done


def test_after_a_takeover_a_host_still_names_its_own_coordinator() -> None:
    """The next cluster state is built from these hellos. If all had the leader's address, no other could be elected."""
    supervisor, _, _ = starting()
    session = CoordinatorSession(me=Host(2, coordinator="own:1"), token="t", world_size=3, hooks=Hooks(on_order=print))
    supervisor._session = session
    supervisor.on_coordinator_moved("leader:1")
    (hello,) = session._protocol.opened(0, [])
    assert (hello.host.coordinator, supervisor.spawner.coordinator) == ("own:1", "leader:1")


def test_a_host_that_is_fenced_right_after_a_replacement_continues_as_a_spare() -> None:
    supervisor, _, _ = starting()
    session: Any = SimpleNamespace(fenced=lambda held: None, last_beat=Beat(), report=lambda beat: None)
    supervisor._session = session
    supervisor.attach({}, [], {}, 0)
    slot = supervisor.watcher.slots[0] = Slot.vacant(0, 0, 1, 0)
    supervisor.managed = True
    supervisor.spawner.refill_after(slot)
    supervisor.fence("the other hosts declared this host lost")
    supervisor._tick()
    assert not supervisor.has_ranks


@pytest.mark.parametrize(("budget", "min_ranks", "warnings"), [(0, 0, 1), (1, 0, 0), (0, 1, 0)])
def test_a_protected_job_that_cannot_survive_a_lost_rank_warns_at_its_start(
    capsys: pytest.CaptureFixture[str], budget: int, min_ranks: int, warnings: int
) -> None:
    idle: Any = SimpleNamespace(every=lambda seconds, act: None, post=lambda act: None)
    supervisor = Supervisor(idle, idle, JobOptions(budget=budget, min_ranks=min_ranks), "here")
    for _ in range(2):
        supervisor._begin_watching()
    assert capsys.readouterr().err.count("--max-restarts 0") == warnings


def test_ranks_that_arrive_together_wait_for_forks_while_forks_keep_arriving(monkeypatch: pytest.MonkeyPatch) -> None:
    now, forks, fresh = [0.0], list[object](), SimpleNamespace(proc=SimpleNamespace(pid=1))
    monkeypatch.setattr(starter_module, "time", SimpleNamespace(monotonic=lambda: now[0]))
    monkeypatch.setattr(starter_module, "spawn_rank", lambda *_, **__: fresh)
    spawner = starter_module.Spawner()
    spawner.settings = {}
    spawner.pool = SimpleNamespace(
        warm=True,
        learning=False,
        starting=False,
        assign=lambda *_, **__: forks.pop() if forks else None,
        refill=dict,
        end_postponement=dict,
    )
    program = starter_module.Program(
        command=("python",), environment={}, stdout="", stderr="", error_file="", python=((), False)
    )
    spawner.programs, sources = dict.fromkeys(range(5), program), dict[int, str]()
    slots = [Slot.vacant(rank, rank, 0, 0) for rank in spawner.programs]
    for turn in range(8):
        now[0] += 0.6 * starter_module.FORK_WAIT_S
        forks += [object()] * (0 < turn < 5)
        for rank in sorted(spawner.programs.keys() - sources.keys()):
            if started := spawner.launch(slots[rank]):
                sources[rank] = started.source
    assert list(sources.values()) == ["standby"] * 4 + ["fresh"]


@pytest.mark.parametrize(
    ("policy", "options", "standbys"),
    [
        (RestartPolicy.RESTART_ALL, JobOptions(budget=3), 3),
        (RestartPolicy.RESTART_ALL, JobOptions(budget=3, warm_standbys=True), 1),
        (RestartPolicy.REPLACE_ONE, JobOptions(budget=3), 1),
    ],
)
def test_the_pool_is_refilled_for_the_next_recovery_once_this_one_has_caught_up(
    monkeypatch: pytest.MonkeyPatch, policy: RestartPolicy, options: JobOptions, standbys: int
) -> None:
    monkeypatch.setattr(starter_module, "time", SimpleNamespace(monotonic=lambda: 0.0))
    idle: Any = SimpleNamespace()
    supervisor, asked = Supervisor(idle, idle, options, "here"), list[int]()
    supervisor.replacer.policy, spawner = policy, supervisor.spawner
    spawner.pool = SimpleNamespace(warm=True, missing=int, refill=lambda at_least: asked.append(at_least))
    lease = LeasePage(memoryview(bytearray(PAGE_BYTES)))
    slot: Any = SimpleNamespace(state=SlotState.RUNNING, page=SimpleNamespace(lease=lease))
    supervisor.watcher.slots = dict.fromkeys(range(3), slot)
    spawner.refill_after(slot)
    for step in range(starter_module.CATCH_UP_STEPS):
        spawner.refill()
        assert asked == []
        lease.set(Word.COMMITS, step + 1)
        spawner.refill_if_due()
    assert asked == [standbys]
