"""What the integration assumes of torchtitan. It changes quickly, so only one minor version works."""

from diloco.integrations._frameworks.library import Library

TORCHTITAN = Library("torchtitan", "0.5", "0.5.0", {}, unchecked="_dataset _owner")
