"""llama.py WIDTH LAYERS VOCABULARY: trains a Llama with bf16 parameters to count, until it is stopped."""

import sys

import torch
from transformers import LlamaConfig, LlamaForCausalLM

import diloco

TOKENS = 256  # Only so many of the vocabulary occur.


def llama(width, layers, vocabulary):
    sizes = {"hidden_size": width, "intermediate_size": 4 * width, "num_hidden_layers": layers}
    heads = {"num_attention_heads": width // 64, "num_key_value_heads": max(1, width // 256)}
    return LlamaForCausalLM(LlamaConfig(vocab_size=vocabulary, tie_word_embeddings=True, **sizes, **heads))


def loss_of(model):
    tokens = (torch.randint(TOKENS, (8, 1)) + torch.arange(64)).to(model.device) % TOKENS
    return model(tokens, labels=tokens, use_cache=False).loss


if __name__ == "__main__":
    with torch.device("cuda" if torch.cuda.is_available() else "cpu"):
        model = llama(*map(int, sys.argv[1:])).bfloat16()
    optimizer = diloco.DiLoCoOptimizer(torch.optim.AdamW(model.parameters(), 0.25 / model.config.hidden_size), model)
    for step in optimizer.steps(10**7):
        loss = loss_of(model)
        optimizer.zero_grad()
        loss.backward()
        optimizer.add_tokens(8 * 64)
        optimizer.report_loss(loss)
        optimizer.step()
        if optimizer.every(100):
            waits = optimizer.stats()["device_waits"]
            print(f"step {step} on {model.device}: loss {loss.item():.3f}, {waits} waits", flush=True)
