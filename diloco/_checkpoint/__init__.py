"""Checkpoints on a disk: manifests that name immutable, checksummed objects. Nothing here needs torch.

    weights ──► store ──► released ─┬► manifest ──► atomic
                          snapshot ─┘

docs/reference/files.md describes the format.
"""
