"""Lists the library's helpers that an integration may use beside the public calls and the `LearnerHandle`.

None of them reaches a learner. They handle tensors, optimizers, the model's folder and the run's directory.
"""

# ruff: noqa: F401
# mypy: implicit-reexport

from diloco._checkpoint.atomic import move, replace_text, replacing
from diloco._checkpoint.export.template import Template
from diloco._checkpoint.released import without_origin
from diloco._checkpoint.run_directory import RunDirectory, of_this_learner
from diloco._learner.options import Selection
from diloco._learner.parts.first_inputs import FirstInputs
from diloco._learner.parts.loss import is_loss
from diloco._learner.template.hints import OUTSIDE, hints_of
from diloco._learner.trackers import trackers
from diloco._model.dtensor import is_sharded, like, local, reshard
from diloco._model.nested_optimizers import tensors_of
from diloco._model.optim.inner_state import InnerReset, reset_inner_state
from diloco._model.optim.kinds import ADAM, KINDS
from diloco._model.parameters import Parameter, has_plain_storage
from diloco._model.span import Span, device_of_collectives
from diloco._model.state.placing import placed_like
from diloco._model.state.serialise import as_bytes, pack, unpack
