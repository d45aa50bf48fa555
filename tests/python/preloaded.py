"""What the fork server does once, so that its forks need not."""

import torch._dynamo
import torch.distributed.run  # noqa: F401
import typer.main

from diloco.cli import app

typer.main.get_command(app)  # Typer imports its validators only now.
