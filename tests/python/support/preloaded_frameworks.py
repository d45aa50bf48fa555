"""What the examples, the tutorial and the integrations import of the training frameworks."""

from importlib.util import find_spec

if find_spec("deepspeed"):  # accelerate imports DeepSpeed wherever it is installed.
    import deepspeed_on_cpu  # noqa: F401
import lightning.pytorch  # noqa: F401
import peft  # noqa: F401
from transformers import AutoTokenizer, GPT2LMHeadModel, LlamaForCausalLM, Trainer  # noqa: F401
