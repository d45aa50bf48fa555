"""What the fork server does once, so that its forks need not."""

import sys
from pathlib import Path

import torch._dynamo
import torch.distributed.run  # noqa: F401
from typer.testing import CliRunner

from diloco.cli import app

sys.path.append(str(Path(__file__).parent))  # Other servers are forks of this one, and preload modules from here.
CliRunner().invoke(app, ["status", "--timeout-s", "no number"])  # Typer imports its validators at their first use.
