"""Locates the members of uncompressed zip archives, as torch.save writes them, without extracting anything.

    | local header, name, padding | data | ... | central directory | [zip64 end] | end |
                                    └─ ZipMember("archive/data/3", offset, nbytes)

The directory is read from the end of a region of a file, because a .distcp file holds several archives in a row. A
member's local header is read only when its data is requested. Invariants:

* members are within the region, before the directory, and do not overlap;
* names are unique, and a member's local header agrees with the directory on its name, size and method;
* compressed members and encrypted, split or commented archives are rejected, because torch.save never writes them.
"""

import os
import struct
from itertools import pairwise
from typing import Final, NamedTuple

from ...universal.errors import CUT_SHORT, CorruptError, UnsupportedError

MEMBERS_MAX: Final = 2_000_000
DIRECTORY_BYTES_MAX: Final = 512 << 20
END: Final = struct.Struct("<4sHHHHIIH")
END64: Final = struct.Struct("<4sQHHIIQQQQ")
LOCATOR64: Final = struct.Struct("<4sIQI")
CENTRAL: Final = struct.Struct("<4sHHHHHHIIIHHHHHII")
LOCAL: Final = struct.Struct("<4sHHHHHIIIHH")
FULL16: Final = 0xFFFF
FULL32: Final = 0xFFFFFFFF
ENCRYPTED: Final = 0x1
ZIP64_EXTRA: Final = 1


class ZipMember(NamedTuple):
    """A file in an archive. `header` is the offset of its local header in the enclosing file."""

    name: str
    header: int
    nbytes: int
    compressed: bool = False


class Archive:
    """The members of one archive inside [start, stop) of an open file."""

    def __init__(self, fd: int, label: str, start: int = 0, stop: int | None = None) -> None:
        self.fd = fd
        self.label = label
        self.start = start
        self.stop = os.fstat(fd).st_size if stop is None else stop
        count, where, nbytes = self._end()
        if count > MEMBERS_MAX or nbytes > DIRECTORY_BYTES_MAX:
            if count * CENTRAL.size <= nbytes <= self.stop - self.start - where:
                raise UnsupportedError("the zip directory exceeds Holdfast's limit", file=label, members=count)
            raise self._corrupt("the zip directory is implausibly large", members=count, nbytes=nbytes)
        self.directory = self.start + where
        if self.directory + nbytes > self.stop:
            raise self._corrupt("the zip directory is outside the file", offset=self.directory, nbytes=nbytes)
        self.members = self._members(self._read(self.directory, nbytes), count)

    def _corrupt(self, message: str, **fields: object) -> CorruptError:
        return CorruptError(message, file=self.label, **fields)

    def _read(self, offset: int, nbytes: int) -> bytes:
        if offset < self.start or nbytes < 0 or offset + nbytes > self.stop:
            raise self._corrupt("the zip refers to data outside the file", offset=offset, nbytes=nbytes)
        data = os.pread(self.fd, nbytes, offset)
        while len(data) < nbytes:
            more = os.pread(self.fd, nbytes - len(data), offset + len(data))
            if not more:
                raise self._corrupt("the file ends too early", offset=offset + len(data))
            data += more
        return data

    def _end(self) -> tuple[int, int, int]:
        """Return the central directory's entry count, offset from the start of the region, and size."""
        at = self.stop - END.size
        if at < self.start:
            raise self._corrupt("the file is too short for a zip", nbytes=self.stop - self.start, next=CUT_SHORT)
        magic, disk, disk0, here, count, nbytes, where, comment = END.unpack(self._read(at, END.size))
        if magic != b"PK\5\6" or comment:
            advice = {"next": CUT_SHORT} if self._read(self.start, 4) == b"PK\3\4" and magic != b"PK\5\6" else {}
            raise self._corrupt("not a zip as torch.save writes it, or cut short", **advice)
        if FULL32 in (nbytes, where) or FULL16 in (here, count):
            return self._end64(at)
        if disk or disk0 or here != count:
            raise self._corrupt("multi-part zips are not supported")
        return count, where, nbytes

    def _end64(self, end: int) -> tuple[int, int, int]:
        magic, disk, where, disks = LOCATOR64.unpack(self._read(end - LOCATOR64.size, LOCATOR64.size))
        if magic != b"PK\6\7" or disk or disks > 1:
            raise self._corrupt("the zip64 locator is missing")
        fields = END64.unpack(self._read(self.start + where, END64.size))
        here, count, nbytes, offset = fields[6:10]
        if fields[0] != b"PK\6\6" or fields[4] or fields[5] or here != count:
            raise self._corrupt("the zip64 end record is missing or describes a multi-part zip")
        return count, offset, nbytes

    def _members(self, data: bytes, count: int) -> dict[str, ZipMember]:
        found: dict[str, ZipMember] = {}
        at, reached, ordered = 0, self.start, True
        for _ in range(count):
            if at + CENTRAL.size > len(data):
                raise self._corrupt("the zip directory ends too early")
            # fmt: off
            (magic, _, _, flags, method, _, _, _, packed, nbytes,
             name_bytes, extra_bytes, comment_bytes, disk, _, _, header) = CENTRAL.unpack_from(data, at)
            # fmt: on
            behind = at + CENTRAL.size + name_bytes
            end = behind + extra_bytes + comment_bytes
            if magic != b"PK\1\2" or end > len(data):
                raise self._corrupt("the zip directory is malformed")
            name = self._name(data[at + CENTRAL.size : behind])
            if FULL32 in (nbytes, packed, header):
                nbytes, packed, header = self._large(data[behind : behind + extra_bytes], nbytes, packed, header)
            if flags & ENCRYPTED or (packed != nbytes and not method) or disk not in (0, FULL16):
                raise self._corrupt("a zip member is encrypted, in another part or has two sizes", member=name)
            if name in found:
                raise self._corrupt("the zip has two members with the same name", member=name)
            member = found[name] = ZipMember(name, self.start + header, packed, bool(method))
            ordered = ordered and member.header >= reached
            reached = member.header + LOCAL.size + name_bytes + packed
            at = end
        if not ordered or reached > self.directory:
            self._check_disjoint(found)
        return found

    def _name(self, raw: bytes) -> str:
        try:
            return raw.decode("utf-8")
        except UnicodeDecodeError as error:
            raise self._corrupt("a zip member's name is not UTF-8") from error

    def _large(self, extra: bytes, nbytes: int, packed: int, header: int) -> tuple[int, int, int]:
        """Return the sizes and offset, reading from the zip64 field those whose 32-bit values are saturated."""
        values = [nbytes, packed, header]
        at = 0
        while at + 4 <= len(extra):
            kind, length = struct.unpack_from("<HH", extra, at)
            body = extra[at + 4 : at + 4 + length]
            at += 4 + length
            if kind != ZIP64_EXTRA:
                continue
            needed = [i for i, value in enumerate(values) if value == FULL32]
            if len(body) < 8 * len(needed):
                break
            for place, i in enumerate(needed):
                values[i] = struct.unpack_from("<Q", body, 8 * place)[0]
            return values[0], values[1], values[2]
        raise self._corrupt("a zip member lacks its 64-bit size")

    def _check_disjoint(self, members: dict[str, ZipMember]) -> None:
        reached = self.start
        for member in sorted(members.values(), key=lambda m: m.header):
            if member.header < reached:
                raise self._corrupt("zip members overlap", member=member.name)
            reached = member.header + LOCAL.size + len(member.name.encode()) + member.nbytes
        if reached > self.directory:
            raise self._corrupt("a zip member overlaps the directory")

    def data_offset(self, member: ZipMember) -> int:
        """Return the offset of the member's data in the enclosing file."""
        name = member.name.encode()
        header = self._read(member.header, LOCAL.size + len(name))
        fields = LOCAL.unpack_from(header)
        if member.compressed and fields[3]:
            advice = "unpack it, and pack it again with `zip -0 -r`"
            raise UnsupportedError("compressed zip members are not supported", file=self.label, next=advice)
        name_bytes, extra_bytes = int(fields[9]), int(fields[10])
        offset = member.header + LOCAL.size + name_bytes + extra_bytes
        agrees = fields[0] == b"PK\3\4" and fields[3] == 0 and name_bytes == len(name) and header.endswith(name)
        if not agrees or member.compressed or offset + member.nbytes > self.directory:
            raise self._corrupt("a zip member's local header disagrees with the directory", member=member.name)
        for other in (fields[7], fields[8]):
            # With bit 3 sizes follow the data, and the header holds zeros; a zip64 header holds all ones.
            if other not in (member.nbytes, FULL32) and not (other == 0 and fields[2] & 0x8):
                raise self._corrupt(
                    "a zip member's local header gives a different size than the directory", member=member.name
                )
        return offset

    def check_room(self, ordered: list[ZipMember]) -> None:
        """Reject members whose data, including local padding, extends into the next member's header."""
        for one, following in pairwise(ordered):
            if self.data_offset(one) + one.nbytes > following.header:
                raise self._corrupt("zip members overlap", member=one.name)

    def read(self, member: ZipMember, limit: int) -> bytes:
        """Read all bytes of a member of at most `limit` bytes."""
        if member.nbytes > limit:
            raise UnsupportedError(
                "a zip member exceeds Holdfast's limit", file=self.label, member=member.name, limit=limit
            )
        return self._read(self.data_offset(member), member.nbytes)
