"""Integer arithmetic over $variables, used for sizes in mapping files. It uses no eval and has no function calls.

    "$heads * $head_dim / 2"  with heads=8, head_dim=64  ──▶ 256

The operators + - * / // % and parentheses work as in Python.

Invariants: "/" raises unless the division is exact, results and lengths are bounded, and the error for an unknown
variable explains how to set it.
"""

import ast
import operator
import re
from collections.abc import Mapping
from typing import Final

from ..errors import MappingError

VALUE_MAX: Final = 1 << 60
LENGTH_MAX: Final = 512
_TOKEN: Final = re.compile(r"\s*(?:(\d{1,19})|\$([A-Za-z_]\w*)|(//|[-+*/%()]))")
_OPERATIONS: Final = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.Div: operator.floordiv,
    ast.FloorDiv: operator.floordiv,
    ast.Mod: operator.mod,
}

Expression = int | str


def evaluate(expression: Expression, values: Mapping[str, int]) -> int:
    """Evaluate an expression or a plain integer."""
    if isinstance(expression, bool) or not isinstance(expression, (int, str)):
        raise MappingError("expected an integer or an expression", expression=repr(expression)[:60])
    if isinstance(expression, int):
        return _bounded(expression, str(expression))
    return _value(_parsed(expression), expression, values)


def names(expression: Expression) -> set[str]:
    """Return the variables that an expression uses. Raises MappingError if it cannot be tokenised."""
    if not isinstance(expression, str):
        return set()
    return {text for kind, text in _tokens(expression) if kind == "name"}


def _tokens(text: str) -> list[tuple[str, str]]:
    if len(text) > LENGTH_MAX:
        raise MappingError("the expression is too long", expression=text[:60])
    found: list[tuple[str, str]] = []
    at = 0
    while text[at:].strip():
        match = _TOKEN.match(text, at)
        if match is None:
            raise MappingError("cannot parse the expression", expression=text, at=text[at:].strip()[:20])
        number, name, sign = match.groups()
        found.append(("number", number) if number else ("name", name) if name else ("sign", sign))
        at = match.end()
    return found


def _parsed(text: str) -> ast.expr:
    """The tokens are checked first, because Python's syntax has much more."""
    try:
        return ast.parse(" ".join(_spelled(kind, word) for kind, word in _tokens(text)), mode="eval").body
    except SyntaxError, RecursionError, MemoryError:
        raise MappingError("cannot parse the expression", expression=text) from None


def _spelled(kind: str, word: str) -> str:
    """Python refuses leading zeros, and some names are its keywords."""
    if kind == "number":
        return str(int(word))
    return f"_{word.encode().hex()}" if kind == "name" else word


def _value(node: ast.expr, text: str, values: Mapping[str, int]) -> int:
    match node:
        case ast.Constant(int(number)):
            return _bounded(number, text)
        case ast.Name(spelled):
            name = bytes.fromhex(spelled[1:]).decode()
            if name not in values:
                raise MappingError("a variable has no value", variable=name, expression=text, next=f"--set {name}=N")
            return values[name]
        case ast.UnaryOp(ast.USub(), operand):
            return -_value(operand, text, values)
        case ast.BinOp(left, operation, right):
            return _bounded(_applied(operation, _value(left, text, values), _value(right, text, values), text), text)
    raise MappingError("cannot parse the expression", expression=text)


def _applied(operation: ast.operator, left: int, right: int, text: str) -> int:
    try:
        result: int = _OPERATIONS[type(operation)](left, right)
    except ZeroDivisionError:
        raise MappingError("division by zero", expression=text) from None
    if isinstance(operation, ast.Div) and left % right:
        raise MappingError(
            "the division has a remainder; use // to round down", expression=text, value=f"{left}/{right}"
        )
    return result


def _bounded(value: int, text: str) -> int:
    if abs(value) > VALUE_MAX:
        raise MappingError("a number in the expression is too large", expression=text[:60])
    return value
