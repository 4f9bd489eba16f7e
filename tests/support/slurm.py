"""A real Slurm cluster on emulated hosts (hosts.py).

slurmd runs on host0 to host3, with two hosts per switch. slurmctld and munged run on host4. Each node has its own
address and name, and can be powered off. proctrack/linuxproc sends Slurm's signals to every process of a task, which is
the harder case. The binaries come from tests/cluster/unpack_slurm.sh.
"""

import os
import re
import sys
from pathlib import Path
from typing import Final

from support.hosts import Hosts, wait_for

NODES: Final = 4
UNPACKED: Final = Path(sys.prefix) / "slurm" / "usr"
CONFIGURATION: Final = """\
ClusterName=test
SlurmctldHost=host4
SlurmUser=root
AuthInfo=socket={folder}/munge,cred_expire=10
PluginDir={plugins}
PlugStackConfig=/dev/null
MailProg=/bin/true
StateSaveLocation={folder}
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/%n.pid
SlurmdSpoolDir={folder}/%n
SlurmdParameters=config_overrides
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
TopologyPlugin=topology/tree
SchedulerParameters=sched_interval=1,batch_sched_delay=0
SlurmdTimeout=20
KillWait=30
MinJobAge=3600
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
NodeName=host[0-3] CPUs=96
PartitionName=train Nodes=ALL Default=YES PriorityTier=1
PartitionName=urgent Nodes=ALL PriorityTier=2
"""
TOPOLOGY: Final = "SwitchName=s0 Nodes=host[0-1]\nSwitchName=s1 Nodes=host[2-3]\nSwitchName=top Switches=s[0-1]\n"


class Slurm:
    """Runs from its construction until the hosts are closed. Jobs are submitted from `shared`."""

    def __init__(self, hosts: Hosts, shared: Path) -> None:
        self.hosts, self._shared, self._head = hosts, shared, hosts[NODES]
        folder = Path(self._head.environment()["TMPDIR"])  # a short path, because it holds Unix sockets
        (plugins,) = UNPACKED.glob("lib/*/slurm-wlm")
        (folder / "slurm.conf").write_text(CONFIGURATION.format(folder=folder, plugins=plugins))
        (folder / "topology.conf").write_text(TOPOLOGY)
        (folder / "key").write_bytes(os.urandom(128))
        self._env = {
            "SLURM_CONF": str(folder / "slurm.conf"),
            "LD_LIBRARY_PATH": f"{plugins}:{plugins.parent}",
            "PATH": f"{shared / 'bin'}:{UNPACKED / 'bin'}:{UNPACKED / 'sbin'}:{os.environ['PATH']}",
        }
        files = [f"--{name}-file={folder / name}" for name in ("key", "pid", "seed")]
        self._head.popen(["munged", "-F", "--force", f"--socket={folder}/munge", *files], env=self._env, name="munged")
        wait_for((folder / "munge").exists, 30.0, "munged")
        self._head.popen(["slurmctld-wlm", "-D", "-i"], env=self._env, name="slurmctld")
        for index in range(NODES):
            (folder / f"host{index}").mkdir()
            command = ["slurmd-wlm", "-D", "-N", f"host{index}", "-d", str(UNPACKED / "sbin" / "slurmstepd-wlm")]
            hosts[index].popen(command, env=self._env, name="slurmd")
        wait_for(lambda: self("sinfo", "-hN", "-p", "train", "-o", "%t").split() == ["idle"] * NODES, 60.0, "nodes")

    def __call__(self, *command: object) -> str:
        """Run a Slurm command and return its output."""
        # Jobs inherit this environment, and each node needs its own registry of running jobs.
        return self._head.run(
            ["env", "-C", str(self._shared), "XDG_RUNTIME_DIR=/dev/shm", f"RUN={self._shared}/run", *map(str, command)],
            env=self._env,
        )

    def submit(self, *arguments: object) -> str:
        """Run sbatch and return the job ID. These nodes have no GPUs, so a recipe's request for them is removed."""
        words = list(arguments)
        for index, word in enumerate(words):
            if isinstance(word, Path) and word.suffix == ".sbatch":
                words[index] = copy = self._shared / word.name
                copy.write_text(word.read_text().replace("#SBATCH --gpus-per-node=8\n", ""))
        return self("sbatch", "--parsable", *words).strip()

    def running(self) -> dict[str, str]:
        """Map each node to the ID of the job that runs on it."""
        return dict(line.split() for line in self("squeue", "-h", "-t", "R", "-o", "%N %i").splitlines())

    def is_idle(self) -> bool:
        return not self("sh", "-c", "sleep 0.3; squeue -h")  # the sleep limits polling: each query starts a process

    def ends(self, job: str) -> list[str]:
        """State and exit code of each task, such as "COMPLETED 0"."""
        found = re.findall(r"JobState=(\w+).* ExitCode=(\d+)", self("scontrol", "-o", "show", "job", job))
        return sorted(map(" ".join, found))
