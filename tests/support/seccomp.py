"""Makes the kernel refuse system calls, as an old kernel, a sandbox or a limited file system does.

A filter binds the calling thread, and the threads and processes that it starts afterwards.
"""

import ctypes
import platform
import struct
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

_X86: Final = platform.machine() == "x86_64"
NUMBERS: Final = {
    "pidfd_open": (434,),
    "pidfd_send_signal": (424,),
    "pidfd_getfd": (438,),
    "memfd_create": (319 if _X86 else 279,),
    "sync_file_range": (277 if _X86 else 84,),
    "fallocate": (285 if _X86 else 47,),
    "flock": (73 if _X86 else 32,),
    "link": (86, 265) if _X86 else (37,),
}
_FCNTL: Final = 72 if _X86 else 25
COMMANDS: Final = {"seals": (1033, 1034)}
"""Refusals of single commands of fcntl()."""
OPTIONAL: Final = (*NUMBERS, *COMMANDS)
_LOAD, _EQUALS, _RETURN = 0x20, 0x15, 0x06
_FAIL, _ALLOW = 0x50000, 0x7FFF0000
_NUMBER_AT, _SECOND_ARGUMENT_AT = 0, 24


def refuse(calls: Iterable[str], error: int) -> None:
    """Make `calls` fail with `error` from now on."""

    def failing(values: list[int]) -> list[tuple[int, int, int, int]]:
        return [line for value in values for line in ((_EQUALS, 0, 1, value), (_RETURN, 0, 0, _FAIL | error))]

    numbers = [number for call in calls if call not in COMMANDS for number in NUMBERS[call]]
    commands = failing([command for call in calls for command in COMMANDS.get(call, ())])
    program = [(_LOAD, 0, 0, _NUMBER_AT), *failing(numbers), (_EQUALS, 0, len(commands) + 1, _FCNTL)]
    program += [(_LOAD, 0, 0, _SECOND_ARGUMENT_AT), *commands, (_RETURN, 0, 0, _ALLOW)]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *line) for line in program))
    prctl, word = ctypes.CDLL(None).prctl, ctypes.c_ulong
    assert prctl(38, word(1), word(0), word(0), word(0)) == 0  # PR_SET_NO_NEW_PRIVS
    assert prctl(22, word(2), struct.pack("HP", len(program), ctypes.addressof(code)), word(0), word(0)) == 0


def without[T](calls: Iterable[str], error: int, action: Callable[[], T]) -> T:
    """Run `action` in a thread for which `calls` fail with `error`."""
    with ThreadPoolExecutor(1, initializer=refuse, initargs=(calls, error)) as pool:
        return pool.submit(action).result()
