"""Decides which hosts belong to a job, and gives them the same token without sending it anywhere.

    notice   the host that opens a rendezvous names its job, so a host of another job leaves before it is counted
    agree    the hosts that start the job find out whether they all have the same secret
    terms    published with the job's address, so that every host, also a later one, derives the token

    secret                      token
    given by the user           its key, because a host that uses --join can learn nothing else about the job
    kept by Holdfast            HMAC(key, nonce), so each job has its own
    not shared ("open" job)     HMAC("", nonce), which anyone who reaches the rendezvous can compute

Invariants: only public values and HMACs are published. A host accepts the terms of an open job only if it has
--no-require-auth, has no secret but that in its home folder, and has never been in the job while it had a secret.
"""

import contextlib
import hmac
import json
import secrets
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from typing import Any, Final

from holdfast.proto import env
from holdfast.proto.errors import ConfigError
from holdfast.proto.inputs.records import json_of
from holdfast.proto.log import job_log

from .identity import JobIdentity, difference
from .secret import Secret

_GIVE: Final = f"give every host the same {env.TOKEN} or --token-file"
_CREATE: Final = (
    "create a secret with (umask 077; openssl rand -hex 32 > job.token), copy that file to every host, and pass "
    "--token-file job.token"
)


class OtherJob(ConfigError):
    """The rendezvous is in use by a job that this host was not started for."""


def _mac(key: str, purpose: str, text: str) -> str:
    return hmac.new(key.encode(), json.dumps(["holdfast", purpose, text]).encode(), "sha256").hexdigest()


def seal(key: str, purpose: str, value: Any) -> str:
    """Encode `value` as JSON that anyone can read, and that only a holder of `key` can produce for this `purpose`."""
    return json.dumps({"value": value, "mac": _mac(key, purpose, json.dumps(value))})


def unseal(key: str, purpose: str, text: str | bytes) -> tuple[Any, bool]:
    """The value in `text`, and whether it was sealed with `key`. Raises ConfigError if `text` has another form."""
    try:
        found = json_of(text)
        return found["value"], hmac.compare_digest(found["mac"], _mac(key, purpose, json.dumps(found["value"])))
    except ValueError, TypeError, KeyError:
        raise _foreign() from None


def _foreign() -> ConfigError:
    return ConfigError("the rendezvous holds something other than a job of this version of Holdfast")


@dataclass(frozen=True, slots=True)
class Terms:
    """The public values from which a host derives the token, and the identities of the hosts that started the job."""

    nonce: str
    is_open: bool
    founders: tuple[JobIdentity, ...]


class Admission:
    """One host's side of the admission.

    Args:
        secret: This host's secret, or None in a one-host job that was given none.
        identity: The job that this host was started for.
        place: The rendezvous endpoint or file, for messages.
        required: Whether the job must not run without a private secret.

    Raises:
        ConfigError: Authentication is required, and other users have access to the secret.
    """

    def __init__(self, secret: Secret | None, identity: JobIdentity, place: str, *, required: bool = True) -> None:
        self.secret = secret or Secret(secrets.token_hex(16), "home", "this process")
        self._identity, self._place = identity, place
        self._strict = required or self.secret.origin != "home"
        self._terms = Terms(self._new_nonce(), False, (identity,))
        self._warned = False
        if required and self.secret.exposure:
            raise ConfigError(f"the job's secret is not private: {self.secret.exposure}; run chmod 600, or {_CREATE}")

    @property
    def token(self) -> str:
        """The job's token under the newest terms."""
        if not self._terms.nonce:
            return self.secret.key
        return _mac(self._key(self._terms), "token", self._terms.nonce)

    def warn(self) -> None:
        """Say who else can join the job, if anyone can. At most one warning is printed."""
        if self._terms.is_open:
            problem = f"this job's hosts are not known to share a secret, so anyone who can connect to {self._place}"
            advice = f"{_GIVE}, and remove --no-require-auth"
        else:
            problem = f"{self.secret.exposure}, and anyone with that secret"
            advice = "make the file private (chmod 600)"
        if (self._terms.is_open or self.secret.exposure) and not self._warned:
            self._warned = True
            job_log.warning(f"warning: {problem} can join the job and read its state; {advice}")

    # ---- before the rendezvous ------------------------------------------------------------------------

    def notice(self) -> str:
        """What this host posts if it is the first at the rendezvous."""
        fields = {"identity": asdict(self._identity), "origin": self.secret.origin, "salt": secrets.token_hex(16)}
        return seal(self.secret.key, "notice", fields)

    def check_notice(self, text: str | bytes) -> None:
        """Raise ConfigError unless this host may meet the host that posted `text`.

        Hosts with different home folders pass, because `agree` decides about those for all hosts at once. As
        under torchrun, the hosts that start a job may pass different arguments to its script.
        """
        found, genuine = unseal(self.secret.key, "notice", text)
        try:
            first, origin = JobIdentity(**found["identity"]), found["origin"]
        except TypeError, KeyError:
            raise _foreign() from None
        self._check_identity([first], same_arguments=False)
        if not genuine and not origin == self.secret.origin == "home":
            raise self._other_secret()

    # ---- after the rendezvous -------------------------------------------------------------------------

    def agree(self, gather: Callable[[str], Sequence[str]]) -> None:
        """Set the terms of a job that is starting. `gather` exchanges one value among all its hosts.

        Raises:
            ConfigError: The hosts have different secrets, and one of them insists on a shared one.
        """
        key = self.secret.key
        own = {"identity": asdict(self._identity), "strict": self._strict, "salt": secrets.token_hex(16)}
        hosts = [unseal(key, "founder", text) for text in gather(seal(key, "founder", own))]
        try:
            strict = self._strict or any(host["strict"] for host, _ in hosts)
            founders = tuple(dict.fromkeys(JobIdentity(**host["identity"]) for host, _ in hosts))
        except TypeError, KeyError:
            raise _foreign() from None
        shared = all(genuine for _, genuine in hosts)
        if strict and not shared:
            with contextlib.suppress(RuntimeError):  # the store's host may have passed this barrier and exited
                gather("")  # that host must not exit before the others have read the reason
            raise ConfigError(
                f"the job requires authentication, but its hosts have different secrets (this host's is from "
                f"{self.secret.source}); {_CREATE}"
            )
        # A host that starts alone cannot see whether the hosts that join later will have its home folder.
        keyed = shared and (strict or len(hosts) > 1)
        self._adopt(Terms(self._new_nonce(), not keyed, founders))

    def describe(self, job: dict[str, Any]) -> str:
        """Seal the public description of the job together with its terms."""
        return seal(self._key(self._terms), "job", {"job": job, "terms": asdict(self._terms)})

    def accept(self, text: str | bytes) -> Any:
        """Adopt the terms in a result of `describe`, and return the job's description. Raises ConfigError."""
        found, genuine = unseal(self.secret.key, "job", text)
        try:
            job, given = found["job"], found["terms"]
            founders = tuple(JobIdentity(**one) for one in given["founders"])
            terms = Terms(str(given["nonce"]), bool(given["is_open"]), founders)
        except TypeError, KeyError:
            raise _foreign() from None
        if not founders or (terms.is_open and not terms.nonce):  # without a nonce, the token would be this host's key
            raise _foreign()
        self._check_identity(founders)
        if terms.is_open and self._strict:
            raise ConfigError(
                f"this host is not admitted: it requires authentication, and the job at {self._place} runs without a "
                f"secret; {_CREATE}"
            )
        if not terms.is_open and not genuine:
            raise self._other_secret()
        self._adopt(terms)
        return job

    def _new_nonce(self) -> str:
        return "" if self.secret.origin == "given" else secrets.token_hex(16)

    def _adopt(self, terms: Terms) -> None:
        self._terms = terms
        self._strict = not terms.is_open

    def _key(self, terms: Terms) -> str:
        return "" if terms.is_open else self.secret.key

    def _check_identity(self, others: Sequence[JobIdentity], *, same_arguments: bool = True) -> None:
        reasons = [difference(self._identity, other, same_arguments=same_arguments) for other in others]
        if all(reasons):
            raise OtherJob(
                f"this host is not admitted: the job at {self._place} {reasons[0]}; each job needs its own rendezvous"
            )

    def _other_secret(self) -> ConfigError:
        return ConfigError(
            f"this host is not admitted: the job at {self._place} has another secret than this host's, which is from "
            f"{self.secret.source}; pass the job's secret in --token-file, or {_CREATE}"
        )
