"""Tables as people and spreadsheets write them. A line is a title, a header, a row, a comment, blank, or an error."""

import csv
import itertools
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from .limits import InputError, excerpt

Columns = Sequence[Sequence[str]]
"""For each column, in the default order, its name and then other names that a header may use."""

_TITLE_LINES: Final = 20
_SPREADSHEET_ERROR: Final = re.compile(r"#[^\sa-z#]+[!?]|#\w/\w|#NV|##+|Err:\d+")
_THOUSANDS: Final = re.compile(r"[1-9]\d{0,2}([.,])\d{3}(?!\d)")


@dataclass(frozen=True, slots=True)
class TableRow:
    """The cells of one row by column name, without surrounding blanks. An absent optional cell is ""."""

    line: int
    cells: Mapping[str, str]
    has_surplus: bool
    """Whether it has further cells that no header accounts for."""
    has_decimal_commas: bool
    """Whether its table comes from a locale in which a point may separate thousands."""

    def decimal(self, column: str) -> str:
        """The cell with a decimal comma turned into a point.

        "1,500" is refused, because it may mean 1.5 or 1500. So is "1.500" in a table with decimal commas.
        """
        cell = self.cells[column]
        if (match := _THOUSANDS.match(cell)) and (match[1] == "," or self.has_decimal_commas):
            advice = "write no thousands separator, and not exactly three decimals"
            raise InputError(f"{column} {excerpt(cell)} is ambiguous; {advice}")
        return cell.replace(",", ".")


def read_table[T](
    text: str, columns: Columns, parse: Callable[[TableRow], T], *, required: int, delimiters: str = "\t;,| "
) -> Iterator[T]:
    """Yield the value of each row. A header is optional; it may use any case and put the columns in any order.

    Args:
        text: The table, as `read_text` returns it.
        columns: The names of the columns.
        parse: Returns a row's value, or raises InputError. Such lines are a title if only they precede a header.
        required: How many of the first columns every row must fill.
        delimiters: The delimiters to try on each line, in this order.
    """
    names = [column[0] for column in columns]
    first = itertools.islice(_records(text, required, delimiters), _TITLE_LINES)
    header_line = next((line for line, cells in first if _header(cells, columns, required)), 0)
    has_commas = _has_decimal_commas(text)
    heads = names
    in_title: InputError | None = None
    has_rows = False
    for line, cells in _records(text, required, delimiters):
        if header := _header(cells, columns, required):
            heads = header + [name for name in names[len(header) :] if name not in header]
            continue
        found = dict(zip(heads, cells, strict=False))
        row = TableRow(line, {name: found.get(name, "") for name in names}, any(cells[len(heads) :]), has_commas)
        try:
            _check(row, names[:required])
            value = parse(row)
        except InputError as error:
            if line > header_line or has_rows:
                raise InputError(f"line {line}: {error}") from None
            in_title = in_title or InputError(f"line {line}: {error}")
            continue
        if in_title and line < header_line:
            raise in_title
        has_rows = True
        yield value


def _check(row: TableRow, required: Sequence[str]) -> None:
    for name, cell in row.cells.items():
        if _SPREADSHEET_ERROR.fullmatch(cell):
            raise InputError(f"{name} is the spreadsheet error {excerpt(cell)}; correct that cell")
        if not cell and name in required:
            found = excerpt(" ".join(row.cells.values()).strip())
            raise InputError(f"no {name} in {found}; a row needs {','.join(required)}, a comment starts with #")


def _has_decimal_commas(text: str) -> bool:
    """Whether a cell has a decimal comma, or semicolons stand in for commas and no number has a clear decimal point."""
    rows = re.sub(r"(?m)^\s*#.*", "", text)
    if re.search(r'(?m)(^|[\t;|"]) *[\d.]+,\d+ *($|[\t;|"])', rows):
        return True
    return ";" in rows and not re.search(r"\d\.(?!\d{3}(?!\d))\d", rows)


def _records(text: str, required: int, delimiters: str) -> Iterator[tuple[int, list[str]]]:
    """The line number and the cells of each record that is neither blank nor a comment."""
    lines = enumerate(text.replace("\n\ufeff", "\n").split("\n"), 1)  # Joined files have several marks.
    for number, line in lines:
        if _is_comment(line):
            continue
        try:
            delimiter = _delimiter(line, required, delimiters)
            further = (f"{more}\n" for _, more in lines)  # read only within a quoted cell
            source = itertools.chain([line.strip(" ") + "\n"], further)
            cells = next(csv.reader(source, delimiter=delimiter, skipinitialspace=True, strict=True))
        except csv.Error as error:
            raise InputError(f"line {number}: {error}; check its quotation marks") from None
        if any(cell.strip(delimiters) for cell in cells):
            yield number, [cell.strip() for cell in cells]


def _is_comment(line: str) -> bool:
    """Excel's `sep=;` counts as one. A spreadsheet's error starts with # too, but fills a cell of a row."""
    start = line.lstrip(' \t"')
    is_error = re.match(rf'(?!#+[\s;,|]*$)({_SPREADSHEET_ERROR.pattern})"?([\t;,|]|$)', start)
    return start.startswith(("#", "sep=")) and not is_error


def _delimiter(line: str, required: int, delimiters: str) -> str:
    """The first delimiter that gives enough cells and leaves no other delimiter in the first of them."""
    for delimiter in delimiters:
        cells = next(csv.reader([line.strip(" ")], delimiter=delimiter, skipinitialspace=True))
        padding = delimiter.isspace() and "".join(cells[1:]).startswith((",", ";", "|"))  # as in "a , b"
        if len(cells) >= required and not padding and not re.search(r"[\t;|]|,(?!\d)", cells[0]):
            return delimiter
    return ","


def _header(cells: Sequence[str], columns: Columns, required: int) -> list[str] | None:
    """The column of each cell, or "" for one to ignore. None unless `cells` name all the required columns."""
    words = [re.sub(r"\s*(_s|[(\[](s|sec|seconds)[)\]])\Z", "", cell.casefold()) for cell in cells]
    heads = [""] * len(words)
    for column in columns:
        if name := next((name for name in column if name in words), None):
            heads[words.index(name)] = column[0]
        elif column in columns[:required]:
            return None
    return heads
