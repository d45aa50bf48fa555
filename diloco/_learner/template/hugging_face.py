"""The templates of a transformers model and of a PEFT adapter."""

from __future__ import annotations

import copy
import gc
import sys
from pathlib import Path
from typing import Any

import torch

from diloco._base.errors import log_warning, name_list
from diloco._checkpoint.export.template import Template
from diloco._learner.template.subject import Subject
from diloco._model.parameters import dtype_name

_AUTO_CLASSES = {"CAUSAL_LM": "AutoPeftModelForCausalLM", "SEQ_2_SEQ_LM": "AutoPeftModelForSeq2SeqLM"}


def describe(subject: Subject, others: Path) -> Template:
    template = (_adapter if getattr(subject.module, "peft_config", None) else _full_model)(subject, others)
    tokenizer = _only_tokenizer(subject.module) if subject.tokenizer is None else subject.tokenizer
    if tokenizer is not None:
        tokenizer.save_pretrained(others)
    return template


def _full_model(subject: Subject, others: Path) -> Template:
    model = subject.module
    if getattr(model, "hf_quantizer", None):
        raise ValueError("expected an adapter or unquantised weights, got a quantised model")
    config = copy.deepcopy(model.config)
    config.architectures = [subject.class_name]
    setattr(config, "torch_dtype" if "torch_dtype" in vars(config) else "dtype", dtype_name(model.dtype))  # before 4.56
    if model._auto_class:
        from transformers.dynamic_module_utils import custom_object_save

        custom_object_save(object.__new__(subject.own_class), others, config=config)
    config.save_pretrained(others)
    if model.can_generate():
        generation = copy.deepcopy(model.generation_config)
        generation.compile_config = None
        generation.to_json_file(others / "generation_config.json")
    tied = getattr(model, "all_tied_weights_keys", {})
    entries = {key: entry for key, entry in subject.entries.items() if subject.entries.get(tied.get(key, "")) != entry}
    if model._auto_class:
        return Template("transformers", entries, f"transformers.{model._auto_class}.from_pretrained(PATH)")
    library = "transformers." * subject.own_class.__module__.startswith("transformers.")
    return Template("transformers", entries, f"{library}{subject.class_name}.from_pretrained(PATH)")


def _adapter(subject: Subject, others: Path) -> Template:
    """Describes an adapter. PEFT selects and renames stand-ins for the tensors."""
    model, peft = subject.module, sys.modules["peft"]
    is_wrapped = isinstance(model, peft.PeftModel)
    trained = {key: entry for key, entry in subject.entries.items() if entry.source in subject.trained}
    adapters = [name for name in model.peft_config if any(name in key.split(".") for key in trained)]
    if len(adapters) != 1:
        raise ValueError(f"expected one adapter that is trained, got {name_list(adapters) or 'none'}")
    config = copy.deepcopy(model.peft_config[adapters[0]])
    if config.is_prompt_learning:
        raise ValueError("PEFT computes a prompt when it saves one")
    state = {key: torch.empty(entry.shape, device="meta") for key, entry in subject.entries.items()}
    known = {tensor: subject.entries[key] for key, tensor in state.items()}
    saved = peft.get_peft_model_state_dict(model, state, adapters[0])
    if computed := [key for key, tensor in saved.items() if tensor not in known]:
        raise ValueError(f"PEFT computes {name_list(computed)} when it saves this adapter")
    entries = {key: known[tensor] for key, tensor in saved.items()}
    sources = {entry.source for entry in entries.values()}
    entries |= {key: entry for key, entry in trained.items() if entry.source not in sources}  # of the base model
    base = config.base_model_name_or_path = config.base_model_name_or_path or getattr(model, "name_or_path", "") or None
    config.inference_mode = True
    for key, value in vars(config).items():
        if isinstance(value, set):  # Their order differs between processes.
            setattr(config, key, sorted(value))
    config.save_pretrained(others)
    auto = _AUTO_CLASSES.get(config.task_type) if base else None
    load = f"peft.{auto}.from_pretrained(PATH)" if auto else "peft.PeftModel.from_pretrained(base_model, PATH)"
    return Template(
        "peft", {"base_model.model." * (not is_wrapped) + key: entry for key, entry in entries.items()}, load
    )


def _only_tokenizer(model: Any) -> Any:
    """Returns the process's tokenizer if it has just one, and that fits. A loop of one's own never names it."""
    kind = getattr(sys.modules.get("transformers.tokenization_utils_base"), "PreTrainedTokenizerBase", None)
    found = [one for one in gc.get_objects() if kind in type(one).__mro__] if kind else []
    size = getattr(getattr(model, "config", None), "vocab_size", 0)
    if len(found) > 1 and any(len(one) <= size for one in found):
        text = "the model's folder gets no tokenizer, because the script has %d. Add yours with its save_pretrained()"
        log_warning("no-model-folder", text, len(found))
    return found[0] if len(found) == 1 and len(found[0]) <= size else None
