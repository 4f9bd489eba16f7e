"""The checkpoint saver: one process per host that writes sealed snapshots to disk while training continues.

    shared_page         memory shared with the ranks: the due step and the saver's heartbeat
    interval            when the next checkpoint is due, by steps or by time
    step_selection      which step to save, under which name, and from which host
    local_share         the ranks' snapshots, verified and read in place
    compose             the ranks' shares combined into the tensors and metadata of one universal checkpoint
    disk_space          early pruning when the disk is full
    store               the folder of checkpoints: local_store or object_store
    exporter            the model folders that a child process writes from the checkpoints
    service             the main loop

Several hosts write one checkpoint together:

    share_description   what a host publishes about its shares, without the tensor data
    parts               which host writes what, and how the parts are merged
    attempt             the shared folder through which the hosts communicate
    multihost           the main loop, led by the host that has rank 0's state
    lost_hosts          when and how the survivors save without a lost host
    decoded_share       a lost rank's share, read from parity
    roster              the list of hosts that keeps a minority from saving

The saver does not import torch, and training never waits for it.
"""
