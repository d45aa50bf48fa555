"""How long the verbs without torch take, as a share of `import torch`. Status 1 if one takes a quarter or more.

python benchmarks/python/command_start.py

It compares CPU time, the least of several runs, which other work on the machine changes less than wall time.
"""

import resource
import subprocess
import sys
import tempfile

from diloco.testing import SyncerProcess

RUNS, GOAL = 5, 0.25


def cpu_s(*arguments: str) -> float:
    def once() -> float:
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        with tempfile.TemporaryDirectory() as directory:
            subprocess.run([sys.executable, *arguments], cwd=directory, stdout=subprocess.DEVNULL, check=True)
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime

    return min(once() for _ in range(RUNS))


def main() -> int:
    baseline = cpu_s("-c", "import torch")
    print(f"import torch: {baseline:.2f} s")
    shares = []
    with SyncerProcess() as syncer:
        for line in ("status {}", "ctl pause --syncer {}", "keygen a", "--version", "--help", "launch --help"):
            taken = cpu_s("-m", "diloco", *line.format(syncer.endpoint).split())
            shares.append(taken / baseline)
            print(f"diloco {line.format('ADDRESS')}: {taken:.2f} s, {shares[-1]:.2f} of it")
    return int(max(shares) >= GOAL)


if __name__ == "__main__":
    sys.exit(main())
