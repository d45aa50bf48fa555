"""The memory of which a syncer's contributions may take half, with control groups laid out in a folder."""

import os

import pytest

from diloco._model.native import _C

MACHINE = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGESIZE")
V1, V2, UNLIMITED = "memory.limit_in_bytes", "memory.max", 9223372036854771712
CASES = {
    "no groups": (None, {}, MACHINE),
    "v2 without a limit": ("0::/a", {f"a/{V2}": "max", f"other/{V2}": 1}, MACHINE),
    "v2 own": ("0::/a/b:c", {f"a/b:c/{V2}": 500, f"a/{V2}": 700}, 500),
    "v2 ancestor": ("0::/a/b/c", {f"a/b/c/{V2}": 900, f"a/b/{V2}": "max", f"a/{V2}": 700}, 700),
    "v2 container": ("0::/", {V2: 600}, 600),
    "v1 without a limit": ("4:memory:/a", {f"memory/a/{V1}": UNLIMITED}, MACHINE),
    "v1 ancestor": ("5:cpu:/x\n4:blkio,memory:/a/b\n0::/", {f"memory/x/{V1}": 1, f"memory/a/{V1}": 800}, 800),
    "v1 with the host's path": ("4:memory:/docker/id", {f"memory/{V1}": 400}, 400),
    "v1 hidden ancestor": ("4:memory:/pod/id", {"memory/memory.stat": "rss 1\nhierarchical_memory_limit 300"}, 300),
}


@pytest.mark.parametrize(("groups", "limits", "expected"), CASES.values(), ids=CASES)
def test_the_lowest_limit_around_the_process_counts(groups, limits, expected, tmp_path):
    files = {f"sys/fs/cgroup/{name}": limit for name, limit in limits.items()}
    for name, text in (files | ({"proc/self/cgroup": groups} if groups else {})).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert _C.memory_limit_bytes(str(tmp_path)) == expected
