"""Removes secrets from the text that Holdfast stores or sends. No I/O.

No list of spellings is complete, so a file that must keep a script's arguments is also readable only by its owner.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

MASK: Final = "***"
_VARIABLE: Final = re.compile("TOKEN|SECRET|PASSWORD|KEY", re.IGNORECASE)
_KEYS: Final = r"(?:api|access|secret|private|wandb)[-_.]?key"
_NAME: Final = rf"[\w.+-]{{0,64}}(?:token|secret|password|passwd|credentials?|signature|{_KEYS})"
_ASSIGNED: Final = re.compile(rf"((?:^|[?&,\s]){_NAME}=|[?&]sig=).+", re.IGNORECASE | re.DOTALL)
_QUOTED: Final = re.compile(rf"""(["']{_NAME}["']\s*:\s*["'])[^"']*""", re.IGNORECASE)
_HEADER: Final = re.compile(r"(\bAuthorization:\s*(?:Bearer\s+|Basic\s+|Token\s+)?|\bBearer\s+)[^\s\"']+")
_USER: Final = re.compile(r"://[^\s/]*@")
_QUERY: Final = re.compile(r"(://[^\s?]*\?)\S+")


def redacted(value: Any, environment: Mapping[str, str]) -> Any:
    """Copy a JSON value without the secrets in `environment`, and without the credentials and queries of URLs."""
    return _without(value, [text for name, text in environment.items() if _is_secret(name, text)])


def _is_secret(name: str, text: str) -> bool:
    """Short values are switches, and a path or a number is a setting, such as TOKEN_FILE or MAX_TOKENS."""
    is_setting = len(text) <= len("false") or text.startswith("/") or text.isdecimal()
    return not is_setting and _VARIABLE.search(name) is not None


def _without(value: Any, secrets: Sequence[str]) -> Any:
    if isinstance(value, dict):
        return {key: _without(item, secrets) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_without(item, secrets) for item in value]
    if not isinstance(value, str):
        return value
    for secret in secrets:
        value = value.replace(secret, MASK)
    return _QUERY.sub(rf"\1{MASK}", _without_credentials(value, MASK))


def _without_credentials(text: str, mask: str) -> str:
    text = _USER.sub(f"://{mask}@", text)
    return _HEADER.sub(rf"\1{mask}", _QUOTED.sub(rf"\1{mask}", text))


def redacted_word(word: str, mask: str) -> str:
    """One argument or variable, with `mask` in place of any secret. Other queries of a URL stay."""
    return _without_credentials(_ASSIGNED.sub(rf"\1{mask}", word), mask)


def redacted_arguments(arguments: Sequence[str], mask: str) -> list[str]:
    """The same for a command's arguments, including the values of options such as --hf-token."""
    kept = []
    for before, word in zip(["", *arguments], arguments, strict=False):
        is_value = re.fullmatch(f"-{_NAME}", before, re.IGNORECASE) and not word.startswith("--")
        kept.append(mask if is_value else redacted_word(word, mask))
    return kept
