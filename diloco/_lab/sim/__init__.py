"""The virtual cluster, which `diloco.sim` publishes and describes."""

from diloco._lab.sim.cluster import VirtualCluster
from diloco._lab.sim.types import LearnerSpec, Ledger, Member, Merge

__all__ = ["LearnerSpec", "Ledger", "Member", "Merge", "VirtualCluster"]
