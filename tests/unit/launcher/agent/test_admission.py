"""Where a host finds its secret, which hosts a job admits, and the token at which they arrive."""

import json
import os
import re
import subprocess
import tempfile
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from threading import Barrier

import pytest

from holdfast.launcher.agent.rendezvous.admission import Admission
from holdfast.launcher.agent.rendezvous.bootstrap import Bootstrap, enter
from holdfast.launcher.agent.rendezvous.identity import JobIdentity, difference
from holdfast.launcher.agent.rendezvous.secret import Secret, folder_secret, given_secret, home_secret, stretch
from holdfast.launcher.cli.run import parse
from holdfast.proto.errors import ConfigError

KEY = "0123456789abcdef" * 2
HOME, OTHER_HOME = Secret(KEY, "home", "a"), Secret(KEY[::-1], "home", "b")
GIVEN = Secret("f" * 32, "given", "HOLDFAST_TOKEN")
TRAIN = JobIdentity(script="train.py", arguments="1")


def host(secret: Secret, identity: JobIdentity = TRAIN, *, required: bool = True) -> Admission:
    return Admission(secret, identity, "h:1", required=required)


def start(*hosts: Admission) -> str:
    """Start a job as its agents do, and return what the first host publishes."""
    posted, everyone = [""] * len(hosts), Barrier(len(hosts), timeout=60)

    def gather_of(index: int) -> Callable[[str], Sequence[str]]:
        def gather(text: str) -> Sequence[str]:
            posted[index] = text or posted[index]
            everyone.wait()
            return posted

        return gather

    for one in hosts:
        one.check_notice(hosts[0].notice())
    with ThreadPoolExecutor(len(hosts)) as pool:
        list(pool.map(lambda index: hosts[index].agree(gather_of(index)), range(len(hosts))))
    published = Bootstrap("job", hosts[0].token, "10.0.0.1:7", "first", 2).encoded(hosts[0])
    assert {Bootstrap.decoded(published, one).token for one in hosts[1:]} <= {hosts[0].token}
    everything = "".join([published, hosts[0].notice(), *posted])
    assert not any(one.token in everything or one.secret.key in everything for one in hosts)
    return published


# ---- secrets -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("ending", ["", "\n", "\r\n", " \t\n", "\n  \n"])
def test_a_token_file_holds_the_same_secret_as_the_variable(tmp_path: Path, encoding: str, ending: str) -> None:
    (tmp_path / "data").write_bytes((KEY + ending).encode(encoding))
    (tmp_path / "token").symlink_to("data")
    path = str(tmp_path / "token")
    found = [
        given_secret(path, {"HOLDFAST_TOKEN": "overridden"}),
        given_secret("", {"HOLDFAST_TOKEN_FILE": path}),
        given_secret("", {"HOLDFAST_TOKEN": KEY + ending, "HOLDFAST_TOKEN_FILE": "overridden"}),
    ]
    assert [secret and secret.key for secret in found] == [KEY] * 3


@pytest.mark.parametrize(
    ("content", "why"), [(b"", "is empty"), (b"\xef\xbb\xbf \r\n", "is empty"), (b"x" * 5000, "longer"), (None, "read")]
)
def test_a_bad_token_file_is_refused(tmp_path: Path, content: bytes | None, why: str) -> None:
    if content is not None:
        (tmp_path / "token").write_bytes(content)
    with pytest.raises(ConfigError, match=why):
        given_secret(str(tmp_path / "token"), {})


def test_a_variable_with_only_white_space_is_not_a_secret() -> None:
    with pytest.raises(ConfigError, match="HOLDFAST_TOKEN is blank"):
        given_secret("", {"HOLDFAST_TOKEN": "\n"})


def test_a_password_is_stretched_to_a_key_that_can_be_given_as_the_secret_again() -> None:
    key = stretch(b"hunter2")
    assert (len(key), stretch(key.encode())) == (64, key)
    assert key != stretch(b"hunter3")


def test_a_secret_that_every_user_can_read_gets_one_warning_or_is_refused(capfd: pytest.CaptureFixture[str]) -> None:
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        path = Path(name, "token")
        path.write_text(KEY)
        found = {}
        for folder_mode, mode in ((0o700, 0o644), (0o755, 0o440), (0o755, 0o644)):
            path.parent.chmod(folder_mode)
            path.chmod(mode)
            found[folder_mode, mode] = secret = given_secret(str(path), {})
    assert [modes for modes, one in found.items() if one and one.exposure] == [(0o755, 0o644)]
    assert secret is not None
    exposed = host(secret, required=False)
    exposed.warn()
    exposed.warn()
    assert capfd.readouterr().err.count(f"every user can read {path}") == 1
    with pytest.raises(ConfigError, match="not private: every user can read"):
        host(secret)


def test_hosts_that_start_together_create_one_private_secret(tmp_path: Path) -> None:
    with ThreadPoolExecutor(8) as pool:
        beside = set(pool.map(folder_secret, [tmp_path / "run" / "rendezvous"] * 8))
        at_home = set(pool.map(home_secret, [{"HOME": str(tmp_path / "home")}] * 8))
    assert len(beside) == len(at_home) == 1
    files = {str(path.relative_to(tmp_path)): path.stat().st_mode & 0o777 for path in tmp_path.rglob("*secret*")}
    assert files == {"run/.rendezvous.secret": 0o600, "home/.local/state/holdfast/secret": 0o600}


def test_hosts_without_a_usable_home_share_no_secret() -> None:
    assert home_secret({"HOME": os.devnull}).key != home_secret({"HOME": os.devnull}).key


# ---- admission ---------------------------------------------------------------------------------------------


def test_a_shared_home_keeps_others_out_and_gives_each_job_its_own_token(capfd: pytest.CaptureFixture[str]) -> None:
    first, second = host(HOME), host(HOME)
    published = start(first, host(HOME))
    start(second, host(HOME, required=False))
    assert len({first.token, second.token, HOME.key}) == 3
    assert Bootstrap.decoded(published, host(HOME)).token == first.token
    assert Bootstrap.decoded(published, host(replace(HOME, origin="given"))).token == first.token, "a copy of the file"
    with pytest.raises(ConfigError, match="another secret"):
        Bootstrap.decoded(published, host(OTHER_HOME))
    with pytest.raises(ConfigError, match="another secret"):
        Bootstrap.decoded(published.replace("10.0.0.1", "10.0.0.2"), host(HOME))
    first.warn()
    assert not capfd.readouterr().err


@pytest.mark.parametrize("homes", [(HOME, HOME, OTHER_HOME), (HOME,)], ids=["different homes", "starts alone"])
def test_an_opened_job_without_a_shared_secret_warns_once_and_admits_later_hosts(
    homes: Sequence[Secret], capfd: pytest.CaptureFixture[str]
) -> None:
    first, *others = (host(home, required=False) for home in homes)
    published = start(first, *others)
    assert Bootstrap.decoded(published, host(Secret("3" * 32, "home", "c"), required=False)).token == first.token
    first.warn()
    first.warn()
    (line,) = capfd.readouterr().err.splitlines()
    assert "anyone who can connect to h:1 can join" in line


def test_a_host_that_starts_alone_admits_only_hosts_with_its_home_folder() -> None:
    with pytest.raises(ConfigError, match="another secret"):
        Bootstrap.decoded(start(host(HOME)), host(OTHER_HOME, required=False))


def test_a_host_that_insists_on_a_secret_is_never_downgraded() -> None:
    lenient = partial(host, required=False)
    open_job, member = start(lenient(HOME), lenient(OTHER_HOME)), lenient(HOME)
    start(lenient(HOME), member)
    for strict in (lenient(GIVEN), host(HOME), lenient(replace(HOME, origin="folder")), member):
        token = strict.token
        with pytest.raises(ConfigError, match="runs without a secret"):
            Bootstrap.decoded(open_job, strict)
        with pytest.raises(ConfigError, match="hosts have different secrets"):
            strict.agree(lambda own: [own, own.replace('"mac": "', '"mac": "0')])
        assert strict.token == token
    with pytest.raises(ConfigError, match="hosts have different secrets"):
        start(lenient(OTHER_HOME), host(HOME))


def test_a_given_secret_is_the_token_and_a_host_without_it_leaves_before_the_rendezvous() -> None:
    first = host(GIVEN)
    start(first, host(GIVEN))
    assert first.token == host(GIVEN).token == GIVEN.key, "--join knows only the secret"
    for there, here in ((GIVEN, HOME), (HOME, GIVEN), (GIVEN, replace(GIVEN, key=KEY))):
        with pytest.raises(ConfigError, match="another secret"):
            host(here).check_notice(host(there).notice())


def test_a_later_host_of_an_unnamed_job_needs_the_command_of_one_that_started_it() -> None:
    published = start(host(HOME), host(HOME, replace(TRAIN, arguments="2")))
    assert Bootstrap.decoded(published, host(HOME, replace(TRAIN, arguments="2"))).job == "job"
    with pytest.raises(ConfigError, match=r"runs train\.py with other arguments"):
        Bootstrap.decoded(published, host(HOME, replace(TRAIN, arguments="3")))


@pytest.mark.parametrize(
    ("own", "other", "why"),
    [
        (JobIdentity("a"), JobIdentity("b"), "has --rdzv-id b, not a"),
        (JobIdentity(), JobIdentity("b"), "has --rdzv-id b, not none"),
        (JobIdentity("a", script="x"), JobIdentity("a", script="y"), ""),
        (JobIdentity("slurm-1", binding=False), JobIdentity("slurm-2", binding=False), ""),
        (JobIdentity("slurm-1", binding=False, script="x"), JobIdentity("slurm-2", script="y"), "runs y, not x"),
        (JobIdentity(job_id="a"), JobIdentity(job_id="b"), "has --job-id b, not a"),
        (JobIdentity(job_id="a", arguments="1"), JobIdentity(job_id="a", arguments="2"), ""),
        (JobIdentity(), JobIdentity(job_id="a"), ""),
    ],
)
def test_names_decide_between_jobs_and_otherwise_commands_do(own: JobIdentity, other: JobIdentity, why: str) -> None:
    assert difference(own, other).partition(" (")[0] == why


@pytest.mark.parametrize("text", ["", "[]", '{"value": 1, "mac": 2}', '{"value": 1, "mac": ""}', '{"token": "t"}'])
def test_other_data_in_the_rendezvous_gets_one_error(text: str) -> None:
    for read in (host(HOME).accept, host(HOME).check_notice):
        with pytest.raises(ConfigError, match="something other than"):
            read(text)


def test_open_terms_without_a_nonce_are_refused() -> None:
    published = json.loads(start(host(HOME, required=False)))
    published["value"]["terms"]["nonce"] = ""
    with pytest.raises(ConfigError, match="something other than"):
        host(HOME, required=False).accept(json.dumps(published))


@pytest.mark.parametrize(
    ("options", "local", "has_file"),
    [
        ("", True, False),
        ("--standalone --nnodes 1:2", True, False),
        ("--master-port 7", True, False),
        ("--rdzv-backend c10d --rdzv-endpoint localhost:0", True, False),
        ("--master-addr 10.0.0.1 --master-port 7", False, False),
        ("--rdzv-endpoint a:7", False, False),
        ("--nnodes 1:2", False, True),
        ("--spare", False, True),
    ],
)
def test_only_a_job_that_may_have_several_hosts_uses_the_home_folder(
    options: str, local: bool, has_file: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.delenv("HOLDFAST_TOKEN", raising=False)
    _, run = parse([*options.split(), os.devnull])
    assert (run.local, (tmp_path / "holdfast" / "secret").exists()) == (local, has_file)
    assert run.admission.token != run.admission.secret.key


@pytest.mark.parametrize("role", ["--nnodes 2", "--nnodes 1:2", "--spare"])
def test_only_no_require_auth_lets_a_host_into_an_open_job(
    role: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.delenv("HOLDFAST_TOKEN", raising=False)
    command = [*role.split(), "--rdzv-id", "a", os.devnull]
    open_job = start(host(HOME, JobIdentity("a"), required=False))
    assert Bootstrap.decoded(open_job, parse(["--no-require-auth", *command])[1].admission).job == "job"
    with pytest.raises(ConfigError, match="runs without a secret"):
        Bootstrap.decoded(open_job, parse(command)[1].admission)
    with pytest.raises(ConfigError, match="contradict"):
        parse(["--require-auth", "--no-require-auth", *command])


def test_the_command_in_the_refusal_creates_a_private_secret(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="hosts have different secrets") as refusal:
        start(host(HOME), host(OTHER_HOME))
    (command,) = re.findall(r"\(umask.*?\)", str(refusal.value))
    subprocess.run(command, shell=True, cwd=tmp_path, check=True)
    assert (tmp_path / "job.token").stat().st_mode & 0o777 == 0o600
    start(*(host(given_secret(str(tmp_path / "job.token"), {})) for _ in range(2)))


class Store(dict):
    """The two calls of torch's store that `enter` makes. `meanwhile` runs after a check has been answered."""

    def meanwhile(self): ...

    def check(self, keys):
        found = all(key in self for key in keys)
        self.meanwhile()
        return found

    def compare_set(self, key, expected, value):
        return self.setdefault(key, value)


def test_a_host_of_another_job_that_connects_first_does_not_take_the_rendezvous_from_its_server():
    store = Store()
    store.meanwhile = lambda: enter(host(HOME), 3600, store, is_server=True)
    with pytest.raises(ConfigError, match="not admitted"):
        enter(host(HOME, replace(TRAIN, script="other.py")), 3600, store, is_server=False)
    enter(host(HOME), 3600, store, is_server=False)


def test_a_store_that_no_host_serves_belongs_to_its_first_client():
    store = Store()
    enter(host(HOME), 0, store, is_server=False)
    with pytest.raises(ConfigError, match="not admitted"):
        enter(host(HOME, replace(TRAIN, script="other.py")), 0, store, is_server=False)
