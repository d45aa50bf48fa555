"""Test kit: real processes, hosts as network namespaces, links with faults. Used by this package's own tests and free
for yours. Nothing here is imported by `import diloco`."""

from diloco._base.moved_modules import keep_submodule_paths
from diloco._lab.testing import *
from diloco._lab.testing import __all__ as __all__

keep_submodule_paths(__name__, "diloco._lab.testing")
