"""Pretrains GPT-2 from transformers, with all 124 M parameters, on GPUs if there are any.

diloco launch --learners 2 --ranks 4 --out run examples/pretrain_gpt2.py --text PATH

On a CPU, use --ranks 1, and give the script --steps 240 --batch 1 --length 128. The default text is the source of
Python's standard library, which is enough for a trial. The launcher and its page show the held-out loss of the global
weights as eval_loss. The model for from_pretrained() is in run/model. The first run downloads the tokenizer.

Needs: pip install transformers
"""

import argparse
import datetime
import math
import os
from pathlib import Path

import torch
from torch import Tensor, distributed, nn
from torch.utils.data import DataLoader, DistributedSampler
from transformers import AutoTokenizer, GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerBase

import diloco

HELD_OUT_ROWS = 16


def files_in(path: Path) -> list[Path]:
    """Every learner must find the same order. Hidden files and Python's caches are left out."""
    inside = sorted(one.relative_to(path) for one in path.rglob("*") if one.is_file())
    files = [path / one for one in inside if not any(part.startswith((".", "__pycache__")) for part in one.parts)]
    if not (files or path.is_file()):
        raise SystemExit(f"--text: expected a file or a folder with files, found none at {path}")
    return files or [path]


def read_rows(files: list[Path], tokenizer: PreTrainedTokenizerBase, length: int) -> Tensor:
    def tokens_of(file: Path) -> Tensor:
        if file.suffix == ".bin":  # mapped, so it may be larger than memory
            return torch.from_file(str(file), size=file.stat().st_size // 2, dtype=torch.uint16)
        try:
            tokens = tokenizer.encode(file.read_text(encoding="utf-8-sig"), verbose=False)
        except UnicodeDecodeError:
            raise SystemExit(f"--text: expected UTF-8 text in {file}; convert it, or leave it out") from None
        return torch.tensor([*tokens, tokenizer.eos_token_id], dtype=torch.uint16)

    tokens = tokens_of(files[0]) if len(files) == 1 else torch.cat([tokens_of(file) for file in files])
    if len(tokens) < (least := 2 * HELD_OUT_ROWS * length):
        raise SystemExit(f"expected at least {least} tokens, got {len(tokens)}; give more --text or a smaller --length")
    return tokens.unfold(0, length, length)


def loss_of(model: nn.Module, rows: Tensor, device: torch.device) -> Tensor:
    rows = rows.long().to(device, non_blocking=True)
    with torch.autocast(device.type, torch.bfloat16, enabled=device.type == "cuda"):
        return model(input_ids=rows, labels=rows, use_cache=False).loss


@torch.no_grad()
def held_out_loss(model: nn.Module, rows: Tensor, device: torch.device) -> float:
    return torch.stack([loss_of(model, some, device) for some in rows.split(2)]).mean().item()


def rate_at(step: int, steps: int) -> float:
    """The share of the peak rate: a linear warm-up, and a cosine decay to a tenth."""
    return min((step + 1) / (0.05 * steps), 0.55 + 0.45 * math.cos(math.pi * step / steps))


def train(options: argparse.Namespace, device: torch.device) -> None:
    tokenizer = AutoTokenizer.from_pretrained("openai-community/gpt2")
    rows = read_rows([file for path in options.text for file in files_in(path)], tokenizer, options.length)
    held_out, rows = rows[-HELD_OUT_ROWS:], rows[:-HELD_OUT_ROWS]
    loader = DataLoader(rows, options.batch, sampler=DistributedSampler(rows), drop_last=True)

    size = {"n_layer": options.layers, "n_embd": options.width, "n_head": max(1, options.width // 64)}
    config = GPT2Config(**size, n_positions=max(1024, options.length), resid_pdrop=0.0, embd_pdrop=0.0, attn_pdrop=0.0)
    gpt2 = GPT2LMHeadModel(config).to(device)
    model = nn.parallel.DistributedDataParallel(gpt2) if distributed.get_world_size() > 1 else gpt2
    groups = [
        {"params": [one for one in gpt2.parameters() if one.dim() > 1], "weight_decay": 0.1},
        {"params": [one for one in gpt2.parameters() if one.dim() == 1], "weight_decay": 0.0},
    ]
    optimizer = diloco.DiLoCoOptimizer(torch.optim.AdamW(groups, options.lr, fused=True), model)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: rate_at(step, options.steps))
    leads = distributed.get_rank() == 0

    for step, batch in optimizer.batches(loader, steps=options.steps):
        for _ in optimizer.pause(options.eval_every, only_if=leads):
            optimizer.report("eval_loss", held := held_out_loss(gpt2, held_out, device))
            print(f"held-out loss at step {step}, on {device}: {held:.4f}", flush=True)
        loss = loss_of(model, batch, device)
        optimizer.zero_grad()
        loss.backward()
        nn.utils.clip_grad_norm_(gpt2.parameters(), 1.0)
        optimizer.add_tokens(batch.numel())  # The run then counts tokens, and not samples.
        optimizer.report_loss(loss)
        optimizer.step()
        scheduler.step()
        if leads and optimizer.every(10):
            print(f"step {step}: loss {loss.item():.4f}", flush=True)

    if leads and options.save:  # One learner of each site comes here, with the final weights.
        gpt2.save_pretrained(options.save)
        tokenizer.save_pretrained(options.save)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    library = sorted(Path(argparse.__file__).parent.glob("*.py"))
    parser.add_argument(
        "--text", type=Path, nargs="+", default=library, help="UTF-8 files, .bin files of uint16 tokens, or folders"
    )
    parser.add_argument("--steps", type=int, default=30_000, help="of all learners together")
    parser.add_argument("--eval-every", type=int, default=100, help="steps between two held-out losses")
    parser.add_argument("--save", type=Path, help="a directory for the model and its tokenizer")
    parser.add_argument("--batch", type=int, default=16, help="sequences of one rank in a step")
    parser.add_argument("--length", type=int, default=1024, help="tokens of a sequence")
    parser.add_argument("--lr", type=float, default=6e-4)
    parser.add_argument("--layers", type=int, default=12)
    parser.add_argument("--width", type=int, default=768)
    options = parser.parse_args()
    if min(options.steps, options.eval_every) < 1:
        parser.error(f"--steps and --eval-every: expected at least 1, got {options.steps} and {options.eval_every}")
    if "LOCAL_RANK" not in os.environ:
        parser.error("expected to be started by diloco launch; --help shows the command")
    device = torch.accelerator.current_accelerator(check_available=True) or torch.device("cpu")
    if device.type != "cpu":
        torch.accelerator.set_device_index(int(os.environ["LOCAL_RANK"]))
    backend = distributed.get_default_backend_for_device(device)  # NCCL on GPUs, and Gloo on a CPU
    distributed.init_process_group(backend, timeout=datetime.timedelta(minutes=10))
    train(options, device)
    distributed.destroy_process_group()  # After an error it could wait for the other ranks, and hide that error.


if __name__ == "__main__":
    main()
