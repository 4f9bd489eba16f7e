"""Mapping files: how one party's names and shapes become another's, declared, checked, and invertible.

    map.toml ─▶ language: rules ─▶ matching: rules x names of a checkpoint ─▶ operations ─▶ nodes: regions on demand
                                                                                      Mapped: a View of the result

    expression  arithmetic over $variables      pattern  names with {placeholders}

A rule holds for every state of a parameter, so moments follow their weights. Nothing here evaluates code.
"""

from __future__ import annotations

from ...deprecated import install_aliases
from .language import MappingFile, load_layout, parse_layout
from .mapped import Mapped

__all__ = ["Mapped", "MappingFile", "load_layout", "parse_layout"]
install_aliases(globals())
