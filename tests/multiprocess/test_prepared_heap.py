"""A restarted rank on the CPU gets its predecessor's memory in one piece, and gives back what it does not use."""

import json
import sys

from support import jobs
from support.protect_jobs import SCRIPTS

FORKS = """
import os, psutil
from holdfast.ckpt.util.heap import grow_heap
grow_heap(400 << 20)
print(psutil.Process().memory_info().rss >> 20, flush=True)
if os.fork():
    os.wait()
else:
    print(psutil.Process().memory_info().rss >> 20)
"""


def test_the_setup_allocates_from_the_heap_and_the_first_commit_trims_it(tmp_path):
    ended = jobs.job(tmp_path, 1, SCRIPTS / "prepared_heap.py", faults=["rank=0,step=4,at=user"])
    assert ended.code == 0, ended.err
    at_start, with_table, at_end, ones = json.loads(ended.out)
    assert with_table - at_start < 50
    assert with_table - at_end > 250
    assert ones == 100 << 20


def test_a_forked_worker_does_not_inherit_the_unused_heap(tmp_path):
    ended = jobs.execute(tmp_path, [sys.executable, "-c", FORKS])
    parent_mib, child_mib = map(int, ended.out.split())
    assert parent_mib - child_mib > 300
