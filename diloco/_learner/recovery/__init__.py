"""Stores and restores the state that only learners have: moments, schedules, and the script's own objects.

docs/dev/architecture.md follows a restart through these modules. The "moments" are the inner optimizer's state by
parameter. The "schedule" is the step count with the `shared` objects, such as schedulers, which are the same at every
learner. The `own` objects belong to one learner, and no donor can give them.

    state ─┬► checkpointer ──► the learner's checkpoints ─┬► candidates ──► plan ──► recover ─┬► stored ─────┬► state
           └► donor ══ syncer ═╦► snapshot ───────────────┘                                   └► from_donor ─┘
                               ╚═══════════════════════════════════════════════════════════════════╝
"""
