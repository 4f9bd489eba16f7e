"""Simulates several hosts in one process under a virtual clock, running the real protocols on machines that fail.

    real        RankProtocol, AgentProtocol, StartupDeadlines, CoordinatorProtocol with Job and its components;
                Durability, free_buffer (the buffer that a snapshot overwrites), choose_buffer (the same for parity)
    simulated   machines, their memory and their network (machine, network); processes that take time to start, to run
                a step and to copy a snapshot, and that die (process, services)

    Process ── RankProtocol ──────┐ Pipe (ordered, delayed; silent across a network partition)
    Agent ──── AgentProtocol ─────┴──────────▶ Coordinator ── CoordinatorProtocol ── Job

A job uses a Trainer (process), or protect() (script_process, script_agent, stores). Only a Trainer's may be elastic.

The oracle checks the invariants at every event. A job with checkpoints (disk) must also stay protected (liveness).
A *cut* is a network partition. The simulation does not model tensor contents, corruption, one-way cuts, the loss of
only a snapshot manager or parity service, clock skew, or parity without the network.
"""
