"""What the examples, the tutorial and the integrations import of the training frameworks."""

import deepspeed_on_cpu  # noqa: F401  # accelerate imports DeepSpeed wherever it is installed
import lightning.pytorch  # noqa: F401
import peft  # noqa: F401
from transformers import AutoTokenizer, GPT2LMHeadModel, LlamaForCausalLM, Trainer  # noqa: F401
