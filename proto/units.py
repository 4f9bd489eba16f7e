"""Formats sizes and durations for users, in the units that inputs/values.py parses. No I/O."""

from typing import Final

NONE: Final = "\N{EN DASH}"
"""Stands for a figure that is not known."""
_SIZE_UNITS: Final = ("B", "KiB", "MiB", "GiB", "TiB", "PiB")


def format_size(nbytes: float) -> str:
    """Format a byte count, as in 512 B, 1.5 KiB or 80 GiB."""
    power = 0
    while nbytes >= 1023.5 and power < len(_SIZE_UNITS) - 1:
        nbytes /= 1024
        power += 1
    digits = f"{nbytes:.3g}" if nbytes < 100 else f"{nbytes:.0f}"
    return f"{digits} {_SIZE_UNITS[power]}"


def format_duration(seconds: float | None) -> str:
    """Format a duration, as in 340 ms, 2.41 s, 3 min 20 s, 5 h 2 min or 30 d 4 h."""
    if seconds is None:
        return NONE
    if seconds < 0.9995:
        return f"{seconds * 1e3:.{1 if 0 < seconds < 0.00995 else 0}f} ms"
    if seconds < 59.95:
        return f"{seconds:.{2 if seconds < 9.995 else 1}f} s"
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    if days:
        return f"{days} d {hours} h"
    return f"{hours} h {minutes} min" if hours else f"{minutes} min {rest} s"
