"""What the integration assumes of torchtitan. It changes quickly, so only one minor version works."""

from diloco.integrations._frameworks.library import Library

TORCHTITAN = Library(
    "torchtitan",
    "0.3",
    "0.3.0",
    {"torchtitan.components.checkpointer:CheckpointManager": "_create_checkpoint_id _find_load_step"},
    unchecked="_data _datasets _ex_iterable _original_data _owner _probs _stopping_strategy",
)
