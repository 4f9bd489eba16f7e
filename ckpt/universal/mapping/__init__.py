"""Mapping files: declarative, checked and invertible translations between two layouts of names and shapes.

    map.toml ─▶ language: rules ─▶ matching: rules x tensor names ─▶ operations ─▶ nodes: regions on demand
                                                                                   Mapped: a View of the result

    expression  arithmetic over $variables      pattern  names with {placeholders}

A rule applies to every state of a parameter, so optimizer state is transformed together with its weight. A mapping file
cannot execute code.
"""

from .language import MappingFile, load_layout, parse_layout
from .mapped import Mapped

__all__ = ["Mapped", "MappingFile", "load_layout", "parse_layout"]
