"""What a far site pays for a long link, with keys and the preset `auto`.

    python benchmarks/python/long_link [download] [restart] [rounds] [proxy] [ssh] [sites] [scale] [--json FILE]

Two network namespaces are joined by an emulated link, which needs root. Every figure stands beside a baseline of the
same run. docs/results/speed.md has the method and the results. The exit status is 1 if a goal is missed.
"""

from __future__ import annotations

import argparse
import json
import sys
from pathlib import Path

import closed
import sites
import transfers
from way import Options

from diloco._lab.bench.rows import report, table
from diloco._lab.testing import missing

PARTS = {
    "download": transfers.download,
    "restart": transfers.restart,
    "rounds": transfers.rounds,
    "proxy": closed.proxy,
    "ssh": closed.ssh,
    "sites": sites.launches,
    "scale": transfers.scale,
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help="default all")
    for name, default in vars(Options()).items():
        parser.add_argument("--" + name.replace("_", "-"), type=type(default), default=default, help=f"({default:g})")
    parser.add_argument("--json", type=Path, metavar="FILE")
    given = vars(parser.parse_args())
    parts, file = given.pop("parts") or list(PARTS), given.pop("json")
    if unknown := sorted(set(parts) - set(PARTS)):
        parser.error(f"expected some of {', '.join(PARTS)}, got {', '.join(unknown)}")
    if why := missing():
        parser.error(f"network namespaces are needed: {why}")
    rows = []
    for part in parts:
        found = list(PARTS[part](Options(**given)))
        print(table(found), flush=True)
        rows += found
    if file:
        file.write_text(json.dumps(report("long_link", rows, options=given), indent=2) + "\n")
    return 0 if all(row.reached for row in rows) else 1


if __name__ == "__main__":
    sys.exit(main())
