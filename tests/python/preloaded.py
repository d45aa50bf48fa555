"""What the fork server does once, so that its forks need not."""

import torch._dynamo
import torch.distributed.run  # noqa: F401
from typer.testing import CliRunner

from diloco.cli import app

CliRunner().invoke(app, ["status", "--timeout-s", "no number"])  # Typer imports its validators at their first use.
