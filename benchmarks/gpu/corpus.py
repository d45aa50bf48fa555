"""Real text for a machine without a network: the tokens of the Python and C++ sources that are installed on it."""

from __future__ import annotations

import json
import os
import re
import sysconfig
import zlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
from numpy.typing import NDArray
from tokenizers import Tokenizer, models, pre_tokenizers, trainers

SUFFIXES = (".py", ".pyi", ".pyx", ".h", ".hpp", ".cuh")
# Near copies and generated files would make the held-out text easy, and diloco's own files change with each version.
LEFT_OUT = re.compile(r"transformers/models|pytorch_lightning|ATen/ops|_vendor|_pb2|\.pb\.h|diloco")
FILE_BYTES = range(1_000, 400_000)
BATCH_FILES = 2048
HELD_OUT_EVERY, HELD_OUT_TOKENS = 40, 1024  # Every 40th file is held out, and only its beginning is used.


def source_files(most_bytes: int) -> list[str]:
    """Returns paths in an order that looks random and is the same at each call."""
    roots = (sysconfig.get_path("purelib"), sysconfig.get_path("stdlib"), "/usr/include", "/usr/local/cuda/include")
    paths = {
        os.path.join(folder, name)
        for root in roots
        for folder, _, names in os.walk(root)
        for name in names
        if name.endswith(SUFFIXES)
    }
    chosen = []
    for path in sorted(paths, key=lambda path: (zlib.crc32(os.fsencode(path)), path)):
        if not LEFT_OUT.search(path) and os.path.isfile(path) and (size := os.path.getsize(path)) in FILE_BYTES:
            chosen.append(path)
            if (most_bytes := most_bytes - size) <= 0:
                break
    return chosen


def tokenizer_of(texts: list[str], vocabulary: int, file: Path) -> Tokenizer:
    if not file.exists():
        tokenizer = Tokenizer(models.BPE())
        tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
        alphabet = pre_tokenizers.ByteLevel.alphabet()
        trainer = trainers.BpeTrainer(vocab_size=vocabulary, initial_alphabet=alphabet, show_progress=False)
        tokenizer.train_from_iterator(texts[: BATCH_FILES // 2], trainer)
        tokenizer.save(str(file))
    return Tokenizer.from_file(str(file))


def prepare(folder: Path, most_bytes: int, vocabulary: int) -> dict[str, int]:
    """Writes train.npy and held_out.npy unless they exist, and returns their lengths and their checksum."""
    facts = folder / "facts.json"
    if not facts.exists():
        folder.mkdir(exist_ok=True)
        with ThreadPoolExecutor(32) as readers:
            contents = readers.map(lambda path: Path(path).read_text("utf-8", "ignore"), source_files(most_bytes))
            texts = list(dict.fromkeys(contents))
        tokenizer = tokenizer_of(texts, vocabulary, folder / "tokenizer.json")
        files: list[NDArray[np.int16]] = []
        for first in range(0, len(texts), BATCH_FILES):
            encoded = tokenizer.encode_batch_fast(texts[first : first + BATCH_FILES])
            files += [np.array(one.ids, np.int16) for one in encoded]
        held_out = np.concatenate([tokens[:HELD_OUT_TOKENS] for tokens in files[::HELD_OUT_EVERY]])
        del files[::HELD_OUT_EVERY]
        train = np.concatenate(files)
        np.save(folder / "train.npy", train)
        np.save(folder / "held_out.npy", held_out)
        crc = zlib.crc32(train.data, zlib.crc32(held_out.data))
        facts.write_text(json.dumps({"tokens": len(train), "held_out_tokens": len(held_out), "crc": crc}))
    return dict(json.loads(facts.read_text()))
