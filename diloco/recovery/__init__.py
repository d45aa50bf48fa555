"""State that only learners have (moments, schedulers, positions in the data), to a learner that returns and into
snapshots. docs/guides/recovery.md has it for users.

    state ─┬► giver ──► parcel ══ syncer ══► line ─┬► from_donor ───────────────────────────────┬► recover ──► state
           │                                       └► snapshot ──► from_snapshot ─┬► from_files ┘
           └► parting ────────────────────────────────────────────────────────────┘
"""
