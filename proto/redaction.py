"""Removes secrets from the text that Holdfast stores or sends. No I/O.

No list of spellings is complete, so a file that must keep a script's arguments is also readable only by its owner.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import pairwise
from typing import Any, Final

MASK: Final = "***"
_VARIABLE: Final = re.compile(
    r"(TOKEN|SECRET|PASSWORD|PASSWD|PASSPHRASE|CREDENTIAL|KEY)S?(?![A-Z])|_(PASS|PWD|PAT|AUTH)$", re.IGNORECASE
)
_NEVER_A_SETTING: Final = ("PASSWORD", "ACCESS_KEY")
_IDENTIFIERS: Final = ("event", "job")
"""Fields by which a log is read back. They stay even if a variable such as RUN_KEY has the same value."""
_KEYS: Final = r"(?:api|access|account|secret|private|wandb|hf|auth|license)[-_.]?key"
_TOKEN: Final = r"(?<!(?:bos|eos|pad|unk|sep|cls)[-_])token"
_WORD: Final = rf"(?:{_TOKEN}|secret|password|passwd|passphrase|credentials?|signature|authorization|cookie|{_KEYS})"
_NAME: Final = rf"[\w.+-]{{0,64}}{_WORD}"
_ASSIGNED: Final = re.compile(rf"({_WORD}=|[?&](?:sig|key)=).+", re.IGNORECASE | re.DOTALL)
_IN_TEXT: Final = re.compile(rf"""({_WORD}=["']?|--{_NAME}(?:["'],)? ["']?)[^\s"']+""", re.IGNORECASE)
_QUOTED: Final = re.compile(rf"""({_WORD}\\?["']\s*:\s*\\?["'])[^"']*""", re.IGNORECASE)
_HEADER: Final = re.compile(
    rf"""((?:authorization|cookie|password|{_KEYS}|-token|[{{,]\s?{_NAME}):\s*(?:(?:bearer|basic|token)\s+)?["']?"""
    r"""|\bbearer\s+)[^\s"']+""",
    re.IGNORECASE,
)
_ISSUED: Final = re.compile(r"\b(?:hf_|gh[opsu]_)[A-Za-z0-9]{30,}|\b(?:github_pat_|glpat-|wandb_v1_)[\w-]{20,}")
_USER: Final = re.compile(r"://(?:[^\s/]*|[^\s/:\[]*:(?!\d+/)[^\s@]*)@")
_CHOSEN: Final = r"(?:password|passwd|passphrase|secret)"
_PASSWORD: Final = re.compile(
    rf"""({_CHOSEN}["']?\s*[:=]\s*)(?:"[^"]*"|'[^']*'|\S+)|(://[^\s/:]*:)[^\s/]*(?=@)""", re.IGNORECASE
)
_QUERY: Final = re.compile(r"(://[^\s?]*\?)\S+")


def redactor(environment: Mapping[str, str], arguments: Sequence[str] = ()) -> Callable[[Any], Any]:
    """A function that copies a JSON value without the secrets in these two, credentials, and the queries of URLs."""
    pairs = [*pairwise(arguments), *(word.partition("=")[::2] for word in arguments)]
    options = [(name, text) for name, text in pairs if re.fullmatch(_NAME, name, re.IGNORECASE) and text[:2] != "--"]
    variables = [(name, text) for name, text in environment.items() if _VARIABLE.search(name)]
    secrets = [text for name, text in (*variables, *options) if not _is_setting(name, text)]
    return partial(_without, secrets=sorted(secrets, key=len, reverse=True))  # One secret may contain another.


def _is_setting(name: str, text: str) -> bool:
    """Short values are switches, and a path or a number is a setting, such as TOKEN_FILE or MAX_TOKENS."""
    if len(text) <= len("false"):
        return True
    return (text.startswith("/") or text.isdecimal()) and not name.upper().endswith(_NEVER_A_SETTING)


def _without(value: Any, secrets: Sequence[str]) -> Any:
    if isinstance(value, dict):
        return {key: _without(item, () if key in _IDENTIFIERS else secrets) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [MASK if _is_value(*pair) else _without(pair[1], secrets) for pair in pairwise(["", *value])]
    if not isinstance(value, str):
        return value
    for secret in secrets:
        value = value.replace(secret, MASK)
    return _QUERY.sub(rf"\1{MASK}", _IN_TEXT.sub(rf"\1{MASK}", _without_credentials(value, MASK)))


def _is_value(before: object, word: object) -> bool:
    """Whether `word` is the value of an option such as --hf-token."""
    if not (isinstance(before, str) and isinstance(word, str)) or word.startswith("--"):
        return False
    return re.fullmatch(f"-{_NAME}", before, re.IGNORECASE) is not None


def _without_credentials(text: str, mask: str) -> str:
    text = _USER.sub(f"://{mask}@", _ISSUED.sub(mask, text))
    return _HEADER.sub(rf"\1{mask}", _QUOTED.sub(rf"\1{mask}", text))


def without_passwords(text: str, name: str = "") -> str:
    """What a public digest may cover of a file, or of the value of the option `name`.

    A password can be guessed from a digest. An issued token cannot, and `placeholder_token` is a setting.
    """
    if re.search(f"{_CHOSEN}$", name, re.IGNORECASE):
        return MASK
    return _PASSWORD.sub(rf"\1\2{MASK}", text)


def redacted_word(word: str, mask: str) -> str:
    """One argument or variable, with `mask` in place of any secret. Other queries of a URL stay."""
    return _without_credentials(_ASSIGNED.sub(rf"\1{mask}", word), mask)


def redacted_arguments(arguments: Sequence[str], mask: str) -> list[str]:
    """The same for a command's arguments, including the values of options such as --hf-token."""
    return [mask if _is_value(*pair) else redacted_word(pair[1], mask) for pair in pairwise(["", *arguments])]
