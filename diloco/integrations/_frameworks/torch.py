"""What the integrations assume of torch. The build has checked its version."""

from diloco.integrations._frameworks.library import Library

TORCH = Library(
    "torch",
    "2.9",
    "2.16.0",
    {
        "torch": "_foreach_copy_",
        "torch.nn:Module": "_buffers _modules _non_persistent_buffers_set _parameters _state_dict_hooks",
        "torch.optim.lr_scheduler:LRScheduler": "_opt_called",
        "torch.optim.lr_scheduler:SequentialLR": "_schedulers",
    },
)
