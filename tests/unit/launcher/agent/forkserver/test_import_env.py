"""The fork server gets the settings that the ranks agree on. test_fresh.py observes real ranks."""

from holdfast.launcher.agent.forkserver.import_env import CPUS, observed

THREADS = {"OMP_NUM_THREADS": "2"}


def test_a_rank_that_has_not_imported_a_module_yet_agrees_with_the_others() -> None:
    later = {"torch": THREADS, "torch._dynamo": {"TORCH_COMPILE_DISABLE": "1"}}
    assert observed([{"numpy": {}, "torch": THREADS}, later]) == (later, set())


def test_no_fork_suits_ranks_that_differ_or_bind_themselves_to_cpus() -> None:
    assert observed([{"torch": THREADS}, {"torch": {}}])[1] == {"OMP_NUM_THREADS"}
    assert observed([{"torch": {CPUS: ""}}])[1] == {CPUS}
