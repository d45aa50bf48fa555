"""The launcher inside a cluster's job: python -m diloco._tools.launch slurm|kubernetes OPTIONS_AS_JSON"""

import json
import sys

from diloco._tools.launch import kubernetes, slurm
from diloco._tools.launch.options import LaunchError, LaunchOptions
from diloco._tools.launch.run import run

if __name__ == "__main__":
    options = LaunchOptions(**json.loads(sys.argv[2]))
    try:
        sys.exit(run(options, {"slurm": slurm.placement, "kubernetes": kubernetes.placement}[sys.argv[1]](options)))
    except (LaunchError, OSError) as error:
        print(f"diloco launch: {error}", file=sys.stderr)
        sys.exit(error.status if isinstance(error, LaunchError) else 1)
