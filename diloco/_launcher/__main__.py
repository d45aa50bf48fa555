"""The launcher inside a cluster's job: python -m diloco._launcher slurm|kubernetes OPTIONS_AS_JSON [SHARD]"""

import sys

from diloco._base.display.command import ends_the_process, exits
from diloco._launcher.clusters import kubernetes, slurm
from diloco._launcher.options import LaunchOptions
from diloco._launcher.shell.run import run
from diloco._launcher.shell.shard_pod import run_shard


@exits("launch", {OSError: 1})
def main() -> int:
    ends_the_process.set()
    options = LaunchOptions.from_json(sys.argv[2])
    placement = {"slurm": slurm.placement, "kubernetes": kubernetes.placement}[sys.argv[1]](options)
    if sys.argv[3:]:
        return run_shard(options, placement, int(sys.argv[3]))
    status = run(options, placement)
    if sys.argv[1] == "slurm":
        slurm.await_requeue(status)
    return status


if __name__ == "__main__":
    sys.exit(main())
