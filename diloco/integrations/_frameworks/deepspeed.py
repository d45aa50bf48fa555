"""What the integration assumes of DeepSpeed. It relies on the layout of ZeRO, so only one minor version works."""

from diloco.integrations._frameworks.library import Library

DEEPSPEED = Library(
    "deepspeed",
    "0.20",
    "0.20.3",
    {
        "deepspeed.runtime.engine:DeepSpeedEngine": "_config",
        "deepspeed.runtime.zero.stage_1_and_2:DeepSpeedZeroOptimizer": "_optimizer_step",
        "deepspeed.runtime.zero.stage3:DeepSpeedZeroOptimizer_Stage3": "_optimizer_step",
    },
    unchecked="_cpu_adam_step_and_copy_back",
)
