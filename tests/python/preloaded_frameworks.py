"""What the examples, the tutorial and the integrations import of the training frameworks."""

import lightning.pytorch  # noqa: F401
import peft  # noqa: F401
from transformers import AutoTokenizer, GPT2LMHeadModel, LlamaForCausalLM, Trainer  # noqa: F401
