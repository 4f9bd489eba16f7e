"""Names of the environment variables that a Holdfast agent adds to torchrun's own for each rank."""

from typing import Final

JOB: Final = "HOLDFAST_JOB"  # job id; names the abstract sockets
SEED: Final = "HOLDFAST_SEED"  # drawn at the job's start, so unlike the job id it is never used again
TOKEN: Final = "HOLDFAST_TOKEN"  # the job's token, which every gRPC call carries
AGENT: Final = "HOLDFAST_AGENT"  # abstract unix socket of the host's agent, without the leading NUL
SNAPSHOT_MANAGER: Final = "HOLDFAST_SMP"  # abstract unix socket of the host's snapshot manager, without the NUL
COORDINATOR: Final = "HOLDFAST_COORDINATOR"  # host:port when the rank started; the agent reports changes
INCARNATION: Final = "HOLDFAST_INCARNATION"
OPTIONS: Final = "HOLDFAST_OPTIONS"  # see rank_options.py
PRELOADED: Final = "HOLDFAST_PRELOADED"  # number of modules preloaded before the script; unset: none of note
RUN_DIR: Final = "HOLDFAST_RUN_DIR"  # folder of the event log
ADDRESS: Final = "HOLDFAST_ADDRESS"  # address at which ranks of other hosts reach this host
HOST: Final = "HOLDFAST_HOST"  # number of the host in the job
SAVER: Final = "HOLDFAST_SAVER"  # file of the page that ranks share with the saver; unset: none
CHECKPOINTS: Final = "HOLDFAST_CHECKPOINTS"  # folder of the job's checkpoints
EXPORT_DIR: Final = "HOLDFAST_EXPORT_DIR"  # --export-dir
RESUME: Final = "HOLDFAST_RESUME"  # checkpoint that the job started from
RESUME_NAMED: Final = "HOLDFAST_RESUME_NAMED"  # "1": --resume has named a path, so its state may be of any training
COURSE: Final = "HOLDFAST_COURSE"  # see lineage.py
RESUME_STEP: Final = "HOLDFAST_RESUME_STEP"  # --resume-step
RESUME_MAP: Final = "HOLDFAST_RESUME_MAP"  # --resume-map
PARITY_SERVICE: Final = "HOLDFAST_PROTECTOR"  # abstract unix socket of the host's parity service; unset: none
IMPLIED: Final = "HOLDFAST_IMPLIED"  # the options that only --experiment has set, which yield to the script
HANDOVER: Final = "HOLDFAST_HANDOVER"  # abstract unix socket for a program that would start its own ranks
HANDED_OVER: Final = "HOLDFAST_HANDED_OVER"  # "1": an outer `holdfast run` has started this one with the same options
GLOBAL_BATCHES: Final = "HOLDFAST_GLOBAL_BATCHES"  # after a restart: the batches that it keeps, see global_batch.py
SETUP_RECORDS: Final = "HOLDFAST_SETUP_RECORDS"  # private folder of the host for the records of its ranks' setups
TRAINING_SINCE: Final = "HOLDFAST_TRAINING_SINCE"  # in a repeated setup: files changed since this time are the job's
OWNER: Final = "HOLDFAST_OWNER"  # PID[:SCRIPT]: only a child of PID, or a process that runs SCRIPT, can be the rank
SETUP_ALONE: Final = "HOLDFAST_SETUP_ALONE"  # "1": this process runs the script's setup from its rank's record
REPLACES_ONE: Final = "HOLDFAST_REPLACES_ONE"  # "1": this rank starts while the others keep running, as in a Trainer
SETUP_WAS_COMPLETED: Final = "HOLDFAST_SETUP_WAS_COMPLETED"  # "1": and a rank of this host has finished the setup
LOG_LEVEL: Final = "HOLDFAST_LOG_LEVEL"  # --log-level
REPORT: Final = "HOLDFAST_REPORT"  # set by the user; "0": no report is written when a job ends
VERIFY: Final = "HOLDFAST_VERIFY"  # set by the user; "on", "passive" or "off": how recoveries are verified
CHECK_FINITE: Final = "HOLDFAST_CHECK_FINITE"  # set by the user; "off": a script's state may contain NaNs
SAME_RUN: Final = "HOLDFAST_SAME_RUN"  # set by the user; "off": trackers and output folders are left to the script
SAME_CODE: Final = "HOLDFAST_SAME_CODE"  # set by the user; "off": ranks may have imported different files
FILE_GUARD: Final = "HOLDFAST_FILE_GUARD"  # set by the user; "off": no file function is wrapped
HEURISTICS: Final = "HOLDFAST_HEURISTICS"  # --heuristics, or set by the user; "off" or "drop": nothing is inferred
HEURISTICS_MODES: Final = ("on", "off", "drop")
SKIP_LOADING: Final = "HOLDFAST_SKIP_LOADING"  # set by the user; "off": every process loads its pretrained weights
TRACE: Final = "HOLDFAST_TRACE"  # set by a trial such as `holdfast check`, see trace.py
REPLAY: Final = "HOLDFAST_REPLAY"  # set by `holdfast replay`: file of the request, see proto/replay.py
TOKEN_FILE: Final = "HOLDFAST_TOKEN_FILE"  # set by the user; file with the secret that admits a host to a job
CHECK_DEVICE: Final = "HOLDFAST_CHECK_DEVICE"  # for --health-check: a GPU's UUID or index, or place:N in a CPU job
CHECK_RANK: Final = "HOLDFAST_CHECK_RANK"  # for --health-check: the rank that failed on that device
CHECK_HOST: Final = "HOLDFAST_CHECK_HOST"  # for --health-check: the name of the host
PARITY_IFNAME: Final = "HOLDFAST_PARITY_SOCKET_IFNAME"  # set by the user; network interfaces for parity
TLS_CERT: Final = "HOLDFAST_TLS_CERT"  # PEM file of this host's certificate chain; unset: keys come from the token
TLS_KEY: Final = "HOLDFAST_TLS_KEY"  # PEM file of that certificate's private key
TLS_CA: Final = "HOLDFAST_TLS_CA"  # PEM file of the authorities that sign the certificates of the job's hosts
TLS_NAME: Final = "HOLDFAST_TLS_NAME"  # name that all those certificates hold; unset: each holds its host's address
ENCRYPT_TRANSFERS: Final = "HOLDFAST_ENCRYPT_TRANSFERS"  # "1": state that travels between hosts also uses TLS

OF_RANK: Final = (
    *(JOB, TOKEN, AGENT, SNAPSHOT_MANAGER, PARITY_SERVICE, SAVER, COORDINATOR, RUN_DIR, ADDRESS, HOST),
    *(INCARNATION, PRELOADED, CHECKPOINTS, RESUME, HANDOVER, SETUP_RECORDS, SETUP_ALONE, SEED, TRAINING_SINCE),
    *(OWNER, TRACE, RESUME_NAMED, RESUME_STEP, RESUME_MAP, GLOBAL_BATCHES, IMPLIED, EXPORT_DIR, OPTIONS, COURSE),
    *(REPLACES_ONE, SETUP_WAS_COMPLETED),
)
"""The variables that describe one rank of one job. A program that the rank starts must not act on them."""
