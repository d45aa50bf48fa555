"""torchft's manager for a replica group of one process, with Gloo between the groups."""

from __future__ import annotations

import os
from datetime import timedelta
from typing import Any

from torch.distributed import TCPStore
from torchft import Manager, ProcessGroupGloo

TIMEOUT = timedelta(seconds=30)  # as in its example


def manager_and_store(
    number: int, lighthouse: str, address: str, parts: dict[str, Any], **options: Any
) -> tuple[Manager, TCPStore]:
    """`address` is this host's, and `parts` have the state that a recovering replica receives. Keep the store alive."""
    os.environ |= {"RANK": "0", "WORLD_SIZE": "1"}
    store = TCPStore(address, 0, is_master=True, wait_for_workers=False)

    def load(state: dict[str, Any]) -> None:
        for name, part in parts.items():
            part.load_state_dict(state[name])

    manager = Manager(
        pg=ProcessGroupGloo(timeout=TIMEOUT),
        use_async_quorum=False,
        load_state_dict=load,
        state_dict=lambda: {name: part.state_dict() for name, part in parts.items()},
        replica_id=f"learner-{number}",
        timeout=TIMEOUT,
        quorum_timeout=TIMEOUT,
        store_addr=address,
        store_port=store.port,
        lighthouse_addr=f"http://{lighthouse}",
        hostname=address,
        **options,
    )
    return manager, store
