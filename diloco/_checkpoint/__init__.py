"""Checkpoints, which are manifests that name immutable, checksummed objects. Importing this needs no torch.

    copies ───► store ──► released ─┬► manifest ──► atomic
    collect ─┬──────────► snapshot ─┘
             └──────────┬► client ══ syncer
    export ──► sources ─┘

docs/reference/files.md describes the formats.
"""
