"""Decides whether a host that has joined a running job is unfit for it. No I/O.

A *newcomer* is a spare or a replacement on which no rank has committed a step. It is measured against the other hosts,
which are *established*. An unfit one is ordered to exit, and its ranks then move like those of any lost host.
Invariant: a failure or a difference among the established hosts is never blamed on a newcomer.

An idle spare does not run the script, so only another certificate or release of Holdfast shows before it gets ranks.
"""

import json
from collections import defaultdict
from collections.abc import Mapping

from holdfast.proto import exit_codes
from holdfast.proto.messages.agent import Announce, StopJob
from holdfast.proto.messages.rank import Join

from ...messages import Host
from .actions import Action, Record
from .hosts import HostBook
from .join_checks import SETTINGS, mismatch, other_code


def is_on_trial(book: HostBook, index: int) -> bool:
    """Whether that host is a newcomer, and the job has established hosts to continue with."""
    host = book.all.get(index)
    return host is not None and host.is_new and any(not other.is_new for other in book.live().values())


def other_release(book: HostBook, host: Host) -> str:
    """Why a host that has just been given its number runs the wrong Holdfast; empty if it does not."""
    releases = {other.release for other in book.all.values() if other is not host and not other.is_new}
    if not releases or host.release in releases:
        return ""
    return f"it has Holdfast {host.release}, and the job has {max(releases)}"


def differing(joins: Mapping[int, Join], host_of: Mapping[int, int]) -> dict[int, str]:
    """Host -> how its ranks differ from the established ones. `host_of` has only the ranks on newcomers."""
    established = {rank: joined for rank, joined in joins.items() if rank not in host_of}
    if not host_of or not established or mismatch(established) or other_code(established):
        return {}
    if other_code(joins) and any(joined.is_outdated for joined in joins.values()):
        return {}  # A file was edited, and new processes may agree.
    files = _versions({joined.code for joined in established.values()})
    libraries = _versions({joined.libraries for joined in established.values()})
    found = {}
    for rank, index in sorted(host_of.items()):
        joined = joins[rank]
        reasons = _other_files(joined, files) + _other_libraries(joined, libraries)
        if reasons := reasons or _other_settings(joined, established):
            found[index] = "; ".join(reasons[:3])
    return found


def _versions(reports: set[str]) -> dict[str, set[str]]:
    versions = defaultdict(set)
    for report in reports:
        for name, version in json.loads(report or "{}").items():
            versions[name].add(version)
    return dict(versions)


def _unknown(report: str, known: Mapping[str, set[str]]) -> dict[str, str]:
    own = json.loads(report or "{}")
    return {name: version for name, version in own.items() if name in known and version not in known[name]}


def _other_files(joined: Join, known: Mapping[str, set[str]]) -> list[str]:
    names = ["the script" if name == "__main__" else name for name in _unknown(joined.code, known)]
    return [f"it has another version of {name}" for name in names]


def _other_libraries(joined: Join, known: Mapping[str, set[str]]) -> list[str]:
    unknown = _unknown(joined.libraries, known)
    return [f"it has {name} {version}, and the job has {max(known[name])}" for name, version in unknown.items()]


def _other_settings(joined: Join, established: Mapping[int, Join]) -> list[str]:
    if not mismatch({**established, joined.rank: joined}):
        return []
    model = established[min(established, key=lambda rank: rank not in joined.peers)]
    values = [(what, read(joined), read(model)) for what, read in SETTINGS.items()]
    return [f"it differs in the {what} ({own}; the job has {usual})" for what, own, usual in values if own != usual]


def turn_away(host: Host, reason: str, exit_code: int = exit_codes.USAGE) -> list[Action]:
    """Order a newcomer to exit. The caller publishes the cluster state, so that the next leader repeats the order."""
    if host.unfit:
        return []
    host.unfit = reason
    event = Record({"event": "host_turned_away", "host": host.index, "name": host.name, "reason": reason})
    return [event, Announce(f"host {host.name} is turned away: {reason}"), order_to_exit(host, exit_code)]


def order_to_exit(host: Host, exit_code: int = exit_codes.USAGE) -> StopJob:
    """The order for an unfit host, which every release understands."""
    return StopJob(exit_code, f"the job continues without this host: {host.unfit}", only=host.index)


def summary(book: HostBook) -> str:
    """The last host that was turned away, for the message that ends a job. Empty if there is none."""
    unfit = [host for host in book.all.values() if host.unfit]
    return f"host {unfit[-1].name} was turned away ({unfit[-1].unfit})" if unfit else ""
