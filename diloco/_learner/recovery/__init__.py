"""Stores and restores the state that only learners have: moments, schedules, and the script's own objects.

Begin with recover.py. docs/guides/recovery.md describes it for users.

    state ─┬► checkpointer ──► the learner's checkpoints ─┬► candidates ──► plan ──► recover ─┬► stored ─────┬► state
           └► donor ══ syncer ═╦► snapshot ───────────────┘                                   └► from_donor ─┘
                               ╚═══════════════════════════════════════════════════════════════════╝
"""
