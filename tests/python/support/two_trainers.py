"""Two Hugging Face Trainers fine-tune distilbert/distilgpt2. One is killed on the way and started again.

python two_trainers.py [DIRECTORY] [--whole]

Both learners end with join(trainer), train() and save_model(). The script then loads DIRECTORY/a and DIRECTORY/b with
from_pretrained() and checks that both are the syncer's final model. By default only the last block is trained, which
suits a CPU; --whole trains all 82 million parameters. The first run downloads the model (350 MB).

Needs: pip install transformers accelerate
"""

import argparse
import itertools
import multiprocessing
import os
import signal
import sys
import tempfile
from multiprocessing.synchronize import Barrier
from pathlib import Path

import torch
import transformers
from transformers import AutoTokenizer, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments

import diloco
from diloco.integrations.transformers import join

transformers.logging.disable_progress_bar()
MODEL, BATCH, LENGTH = "distilbert/distilgpt2", 2, 16
BUDGET = 28 * BATCH * LENGTH  # tokens of both learners together
KILLED_AT = 6  # a step of learner b


def dataset() -> list[dict[str, torch.Tensor]]:
    things = ["the cat", "a dog", "my sister", "the old king", "a bird", "the baker", "our teacher", "a fox"]
    sentences = itertools.product(things, ["sees", "likes", "hears", "forgets"], things)
    tokens = AutoTokenizer.from_pretrained(MODEL)([" ".join(words) + ". " for words in sentences])["input_ids"]
    rows = torch.tensor(list(itertools.chain(*tokens))).unfold(0, LENGTH, LENGTH)
    return [{"input_ids": row, "labels": row} for row in rows]


class Accident(TrainerCallback):
    """Only for the demonstration: it kills b, and keeps a from spending this small budget while b starts."""

    def __init__(self, meet: Barrier, role: str) -> None:
        self.meet, self.role = meet, role

    def on_train_begin(self, *_, **__):
        self.meet.wait()

    def on_step_end(self, args, state, control, **_):
        if state.global_step == KILLED_AT and self.role == "victim":
            os.kill(os.getpid(), signal.SIGKILL)
        if state.global_step == KILLED_AT and self.role == "survivor":
            self.meet.wait()


def learner(index: int, syncer: str, directory: Path, whole: bool, accident: Accident) -> None:
    name = "ab"[index]
    torch.set_num_threads(max(1, torch.get_num_threads() // 2))  # two learners share this machine
    diloco.logs.log_to_stderr()
    model = GPT2LMHeadModel.from_pretrained(MODEL)
    model.requires_grad_(whole)
    model.transformer.h[-1].requires_grad_(True)
    arguments = TrainingArguments(
        str(directory / name),
        max_steps=1_000_000,  # the budget ends the training
        per_device_train_batch_size=BATCH,
        learning_rate=5e-4,
        logging_steps=5,
        save_strategy="no",
        report_to="none",
        use_cpu=not torch.cuda.is_available(),
        disable_tqdm=True,
    )
    trainer = Trainer(model=model, args=arguments, train_dataset=dataset(), callbacks=[accident])
    join(trainer, syncer, learner_id=name, share=(index, 2), schedule=diloco.ProgressLR, recover=True)
    trainer.train()
    trainer.save_model()


def train(syncer: str, directory: Path, whole: bool) -> list[int | None]:
    """Returns the exit codes of a, of b, and of b after its restart."""
    processes = multiprocessing.get_context("forkserver")
    processes.set_forkserver_preload(["diloco", "transformers.trainer", "transformers.models.gpt2.modeling_gpt2"])
    meet = processes.Barrier(2, timeout=300)

    def start(index: int, role: str) -> multiprocessing.Process:
        process = processes.Process(target=learner, args=(index, syncer, directory, whole, Accident(meet, role)))
        process.start()
        return process

    a, b = start(0, "survivor"), start(1, "victim")
    b.join()
    print("learner b is gone; it is started again without a checkpoint", flush=True)
    again = start(1, "restarted")
    a.join()
    again.join()
    return [a.exitcode, b.exitcode, again.exitcode]


@torch.no_grad()
def loss_of(model: GPT2LMHeadModel) -> float:
    rows = torch.stack([row["input_ids"] for row in dataset()[::10]])
    return model(input_ids=rows, labels=rows).loss.item()


def main(directory: Path, whole: bool) -> int:
    before = loss_of(GPT2LMHeadModel.from_pretrained(MODEL))
    with diloco.Syncer(max_tokens=BUDGET, sync_every=4, num_fragments=2) as syncer:
        codes = train(syncer.endpoint, directory, whole)
        status, merged = syncer.status(), syncer.weights()
    if codes != [0, -signal.SIGKILL, 0]:
        sys.exit(f"FAILED: the learners ended with {codes}, expected one kill")
    claims = []
    for row in status["learners"]:
        # The ledger counts every token once per fragment.
        trained, kept = (row["ledger"][key] // len(status["fragments"]) for key in ("processed", "merged"))
        at_risk = KILLED_AT * BATCH * LENGTH if row["id"] == "b" else 0
        claims.append((max(1, trained - at_risk) <= kept, f"{kept} of the {trained} tokens of {row['id']} are merged"))
        model = GPT2LMHeadModel.from_pretrained(directory / row["id"])
        saved, after = model.state_dict(), loss_of(model)
        same = all(torch.equal(saved[name], values) for name, values in merged.items())
        claims.append((same, f"{directory / row['id']} has the syncer's final weights"))
        claims.append((after < 0.8 * before, f"its loss is {after:.3f}; the pretrained model had {before:.3f}"))
    for holds, text in claims:
        print(f"{'ok:    ' if holds else 'FAILED:'} {text}")
    return 0 if all(holds for holds, _ in claims) else 1


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("directory", nargs="?", type=Path, help="keeps the two models there")
    parser.add_argument("--whole", action="store_true", help="train all parameters")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary:
        sys.exit(main(options.directory or Path(temporary), options.whole))
