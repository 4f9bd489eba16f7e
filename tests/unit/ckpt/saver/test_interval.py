"""Checkpoints at an interval of time."""

from datetime import timedelta

import pytest

from holdfast.ckpt.saver.interval import NEVER, DueStep, interval_text, parse_interval
from holdfast.proto.errors import ConfigError

from support.saver_hosts import await_, check, keep

HOUR = timedelta(hours=1)


@pytest.mark.parametrize(("text", "every"), [("1_000", 1000), ("60m", HOUR), ("1h30m", 1.5 * HOUR), ("1:00:00", HOUR)])
def test_a_number_counts_steps_and_a_time_has_a_unit(text, every):
    assert parse_interval(text) == every == parse_interval(interval_text(every))


@pytest.mark.parametrize("text", ["", "1.5", "1e3", "0s", "-1m", "inf", "nan", "5k"])
def test_other_intervals_are_refused(text):
    with pytest.raises(ConfigError):
        parse_interval(text)


@pytest.mark.parametrize("snapshot_every", [1, 10])
@pytest.mark.parametrize("replaced_every", [20, 1000])
def test_replaced_savers_do_not_postpone_a_checkpoint(snapshot_every, replaced_every):
    for step in range(100, 200):  # one a minute
        if (step - 100) % replaced_every == 0 and step < 160:
            due = DueStep(HOUR, 100)
        due.observe(step - step % snapshot_every, step * 60.0)
        if due.step != NEVER:
            break
    assert 160 - snapshot_every < step <= 160
    assert due.step == step - step % snapshot_every + 1


def test_the_time_starts_with_training_and_a_due_step_stays_due():
    due = DueStep(HOUR, -1)
    seen = []
    for newest, now_s in [(-1, 0), (1, 5000), (900, 8000), (800, 8600), (805, 8700)]:
        due.observe(newest, now_s)
        seen.append(due.step)
    assert seen == [NEVER, NEVER, NEVER, 801, 801]


@pytest.mark.job
def test_all_hosts_save_the_first_snapshot_after_the_time_is_up(team, runs):
    hosts = team(None, None, every=timedelta(milliseconds=1))
    keep(hosts, 0, 7)
    await_(lambda: hosts[0].page.due == 8)
    keep(hosts, 1, 14)
    await_(lambda: hosts[0].page.due == 15, hosts[0].news)
    check(runs / "step-00000014", 14, ["0.w", "1.w"])
    assert [host.end() for host in hosts] == [["checkpoint_written 14"], []]


@pytest.mark.job
def test_every_host_measures_one_early_checkpoint_if_the_grace_period_may_be_too_short(team):
    hosts = team(None, None, every=1000, grace_s=1e-9)
    keep(hosts, 0, 1)
    await_(lambda: all(host.page.write_s for host in hosts) and hosts[0].page.due == 1000, hosts[0].news)
    assert [host.end() for host in hosts] == [["checkpoint_written 1"], []]
