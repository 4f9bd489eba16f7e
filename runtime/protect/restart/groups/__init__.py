"""A script's torch.distributed process groups, made independent of the processes that they connect.

rebuildable    the group object that the script, DDP and FSDP2 hold, and whose connections can be replaced
setup_record   the results of a rank's collectives before protect(), from which a later process is answered
registry       all groups of this process: creating them, and connecting them after a setup that ran alone
"""
