"""The time and the memory of `diloco audit` on a generated log: audit_scale.py MERGES LEARNERS [RESTARTS].

The run has 24 fragments, every learner is in every merge, and all learners restart together RESTARTS times.
"""

import resource
import subprocess
import sys
import tempfile
import zlib
from pathlib import Path

# Through the package it would load torch, whose memory Linux would also count for the child.
sys.path.append(str(Path(__file__).resolve().parents[2] / "diloco"))
import audit

FRAGMENTS = 24


def write_run(folder: Path, merges: int, learners: int, restarts: int = 0) -> None:
    syncs = merges // FRAGMENTS // (restarts + 1)
    with (folder / "events.jsonl").open("w") as log:
        for life in range(restarts + 1):
            ids = {life * learners + index: f"learner-{index}" for index in range(learners)}
            for number, name in ids.items():
                header = audit.HEADER.pack(audit.MAGIC, number, 1000 * syncs, FRAGMENTS, 0, 1, 1, 0, name.encode())
                (folder / f"{name}.{number:016x}.ledger").write_bytes(header)
            for sync in range(syncs):
                n = life * syncs + sync
                members = ",".join(
                    f'{{"answer_s":0.0034543680003480404,"base":[1,{n}],"clock":{n},"from":{1000 * sync},'
                    f'"incarnation":"{number:016x}","learner":"{name}","norm":0.29672685961365586,'
                    f'"payload":"1cca8a3f3d70c967","steps":24,"to":{1000 * sync + 1000},"weight":{1 / learners}}}'
                    for number, name in ids.items()
                )
                for fragment in range(FRAGMENTS):
                    line = f'{{"event":"merge","fragment":{fragment},"members":[{members}],"version":[1,{n + 1}]'
                    log.write(f'{line},"crc":"{zlib.crc32(line.encode()):08x}"}}\n')


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        write_run(Path(scratch), *map(int, sys.argv[1:]))
        subprocess.run([sys.executable, "-I", audit.__file__, scratch], check=True, stdout=subprocess.DEVNULL)
        used, size = resource.getrusage(resource.RUSAGE_CHILDREN), Path(scratch, "events.jsonl").stat().st_size
    print(f"log {size / 1e9:.2f} GB, CPU {used.ru_utime + used.ru_stime:.0f} s, memory {used.ru_maxrss / 1024:.0f} MiB")
