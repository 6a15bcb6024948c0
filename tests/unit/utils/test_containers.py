"""The number of CPUs that a process may use."""

import os

import pytest

from taskmq._utils.containers import usable_cpu_count

V1 = "sys/fs/cgroup/cpu"


@pytest.mark.parametrize(
    ("membership", "files", "count"),
    [
        ("0::/", {"sys/fs/cgroup/cpu.max": "max 100000"}, 16),
        ("0::/", {"sys/fs/cgroup/cpu.max": "50000 100000"}, 1),
        ("0::/", {"sys/fs/cgroup/cpu.max": "250000 100000"}, 3),
        ("0::/", {"sys/fs/cgroup/cpu.max": "6400000 100000"}, 16),
        ("0::/pod/app", {"sys/fs/cgroup/pod/cpu.max": "200000 100000", "sys/fs/cgroup/pod/app/cpu.max": "max 1"}, 2),
        ("4:cpu,cpuacct:/docker/1", {f"{V1}/cpu.cfs_quota_us": "400000", f"{V1}/cpu.cfs_period_us": "100000"}, 4),
        ("4:cpu,cpuacct:/", {f"{V1}/cpu.cfs_quota_us": "-1", f"{V1}/cpu.cfs_period_us": "100000"}, 16),
        ("3:memory:/", {}, 16),
    ],
)
def test_count_is_the_smaller_of_affinity_and_quota(tmp_path, monkeypatch, membership, files, count):
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(16)))
    for name, text in {"proc/self/cgroup": membership, **files}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert usable_cpu_count(tmp_path) == count
