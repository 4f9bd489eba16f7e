"""Several hosts in one process, under a virtual clock: the real protocols and decisions on machines that fail.

    ours        RankProtocol, AgentProtocol, StartupDeadlines, CoordinatorProtocol with Job and all that it decides by;
                Durability, choose (which half a snapshot overwrites), choose_half (which one parity does)
    the world   machines, their memory and their network (machine, network); processes that take time to start, to take
                a step, to copy a snapshot, and that die (process, services)

    Process ── RankProtocol ──────┐ Pipe (in order, late; silent across a cut)
    Agent ──── AgentProtocol ─────┴──────────▶ Coordinator ── CoordinatorProtocol ── Job

What must never happen is checked at every event (oracle). Not here: bytes, corruption, one-way cuts, the loss of a
snapshot manager or protector alone, clocks that differ, parity without the network, checkpoints on disk.
"""
