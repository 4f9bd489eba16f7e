"""Communication between the processes of a job: RPC, sockets, and the life cycle of a daemon."""
