"""Imports the real DeepSpeed so that it runs on a CPU and compiles nothing."""

import os

os.environ["DS_ACCELERATOR"] = "cpu"

import deepspeed
import deepspeed.runtime.zero.muon.muon_optimizer  # every engine imports it, which takes each fork seconds

deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False


def zero_config(stage, zero=None, **more):
    """Small thresholds give a tiny model several sub-groups, and both gathered and persistent parameters."""
    small = {"reduce_bucket_size": 1000, "allgather_bucket_size": 1000, "sub_group_size": 100}
    small |= {"stage3_param_persistence_threshold": 40, "stage3_gather_16bit_weights_on_model_save": True}
    return {"bf16": {"enabled": True}, "zero_optimization": {"stage": stage, **small, **(zero or {})}, **more}
