"""The launcher inside a cluster's job: python -m diloco._tools.launch slurm|kubernetes OPTIONS_AS_JSON"""

import json
import sys

from diloco._tools.command import exits
from diloco._tools.launch import kubernetes, slurm
from diloco._tools.launch.options import LaunchOptions
from diloco._tools.launch.run import run


@exits("launch", {OSError: 1})
def main() -> int:
    options = LaunchOptions(**json.loads(sys.argv[2]))
    status = run(options, {"slurm": slurm.placement, "kubernetes": kubernetes.placement}[sys.argv[1]](options))
    if sys.argv[1] == "slurm":
        slurm.await_requeue(status)
    return status


if __name__ == "__main__":
    sys.exit(main())
