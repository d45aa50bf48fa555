"""A test kit with real processes, hosts as network namespaces, and links with faults.

This package's own tests use it, and yours may too. `import diloco` does not import it.
"""

from diloco._base.moved_modules import keep_submodule_paths
from diloco._lab.testing import *
from diloco._lab.testing import __all__ as __all__

keep_submodule_paths(__name__, "diloco._lab.testing")
