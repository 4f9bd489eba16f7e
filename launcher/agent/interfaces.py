"""The addresses of this host's network interfaces."""

import socket

import psutil


def interface_addresses() -> dict[str, str]:
    """Return an address of each interface that has one: IPv4, or else IPv6 that is not link-local."""
    found: dict[str, str] = {}
    for name, entries in psutil.net_if_addrs().items():
        for entry in entries:  # IPv4 comes first, and only a link-local address has a "%" with its scope.
            if entry.family in (socket.AF_INET, socket.AF_INET6) and "%" not in entry.address:
                found.setdefault(name, entry.address)
    return found


def interface_of(address: str) -> str:
    """Return the interface with that IPv4 address, or "" if none is found."""
    return next((name for name, found in interface_addresses().items() if found == address and "." in found), "")
