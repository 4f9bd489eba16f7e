"""Parses the versions of installed software. A vendor's or developer's build must never raise an error here."""

import functools
import re

from packaging.version import VERSION_PATTERN, Version


@functools.cache
def parse_version(text: str) -> Version:
    """Parse the part of `text` that follows PEP 440, such as "3.14.0" of "3.14.0+". Without one, the version is 0."""
    valid = re.search(VERSION_PATTERN, text, re.VERBOSE | re.IGNORECASE | re.ASCII)
    return Version(valid[0] if valid else "0")
