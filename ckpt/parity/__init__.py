"""The parity service: stores parity of each host's snapshots on other hosts and rebuilds lost ones.

    rank ─▶ snapshot manager ◀─ parity service ◀── TCP ──▶ those of the other hosts
                                    ▲ control (Unix socket): topology, reserve, rebuild, keep, page, status

Each host runs one process, which does not import torch. Agents and ranks use `client`; `service` is the process.

A *fill* is one write of a snapshot into a buffer. placement/redundancy.py defines slot, image, chunk and stripe.
"""
