"""Writes an ordinary training script from a seed.

The forms are those of PyTorch's tutorials and examples, nanoGPT, timm, DiT and Hugging Face's plain loops.
`<<rule:before||after>>` marks what one of the README's rules changes. Now and then the user overlooks one of them.
"""

import random
import re
from dataclasses import dataclass
from textwrap import indent

CHANGE = re.compile(r"<<(\w+):(.*?)\|\|(.*?)>>", re.DOTALL)
MAY_BE_OVERLOOKED = ("index", "counter", "divisor", "best", "average", "start")
LOADERS = {
    "shuffled": "DataLoader(train_set, BATCH, shuffle=True)",
    "in order": "DataLoader(train_set, batch_size=BATCH)",
    "whole batches": "DataLoader(train_set, BATCH, shuffle=True, drop_last=True)",
    "workers": "DataLoader(train_set, BATCH, shuffle=True, num_workers=1)",
    "sampler": "DataLoader(train_set, BATCH, sampler=torch.utils.data.SubsetRandomSampler(range(len(train_set))))",
}
OPTIMIZERS = (
    "AdamW(model.parameters(), lr=LR)",
    "Adam(model.parameters(), LR)",
    "SGD(model.parameters(), 5 * LR, 0.9)",
)
SET_RATE = "for group in optimizer.param_groups:\n    group['lr'] = {}"
PER_STEP = {
    "cosine": "CosineAnnealingLR(optimizer, UPDATES)",
    "one cycle": "OneCycleLR(optimizer, LR, total_steps=UPDATES + 1)",
    "lambda": "LambdaLR(optimizer, lambda at: min((at + 1) / 10, 1.1 - at / UPDATES))",
    "sequential": (
        "SequentialLR(optimizer, [LinearLR(optimizer, 0.1, total_iters=10), CosineAnnealingLR(optimizer, UPDATES)], "
        "[10])"
    ),
}
PER_EPOCH = {"step": "StepLR(optimizer, 2, 0.5)", "exponential": "ExponentialLR(optimizer, 0.8)"}


@dataclass
class Script:
    seed: int
    traits: dict
    template: str
    overlooked: str = ""

    @property
    def original(self):
        return CHANGE.sub(lambda found: found[2], self.template)

    @property
    def converted(self):
        return CHANGE.sub(lambda found: found[2 if found[1] == self.overlooked else 3], self.template)


def lines(*parts):
    return "\n".join(part for part in parts if part)


def block(head, *body):
    return head + "\n" + indent(lines(*body), "    ")


class Writer:
    """Chooses the traits, and collects the lines before the loop, in it and after it."""

    def __init__(self, seed):
        self.random, self.traits = random.Random(seed), {}
        self.set_up, self.before_step, self.after_step, self.in_iteration, self.after = [], [], [], [], []
        self.epoch_begins, self.epoch_ends, self.evaluation, self.kept, self.saved = [], [], [], [], ["model"]

    def choose(self, trait, *options):
        self.traits[trait] = self.random.choice(options)
        return self.traits[trait]

    def write(self):
        form = self.choose(
            "loop", "random", "indexed", "seeded", "while", "cycle", "epochs", "epochs", "epochs", "function"
        )
        self.has_epochs = form in ("epochs", "function")
        self.first = self.choose("first number", 0, 0, 1) if form not in ("indexed", "while", "cycle") else 0
        self.group = self.choose("accumulation", 1, 1, 1, 2, 4)
        self.number = "<<counter:global_step||optimizer.position>>" if self.has_epochs else "step"
        if self.has_epochs or form == "cycle":
            self.set_up.append(f"loader = {LOADERS[self.choose('loader', *LOADERS)]}")
        self.set_up += [
            "STEPS = EPOCHS * len(loader)" if self.has_epochs else "STEPS = 240",
            f"UPDATES = STEPS // {self.group}",
            "model = Net()",
            f"optimizer = torch.optim.{self.choose('optimizer', *OPTIMIZERS)}",
            "<<wrap:||optimizer = diloco.DiLoCoOptimizer(optimizer, model)>>",
        ]
        self.schedule(), self.metric(), self.average(), self.checkpoints()
        loop = self.loop_over_epochs(form) if self.has_epochs else self.loop_over_steps(form)
        rows = 960 if self.traits.get("loader") == "whole batches" or self.group > 1 else self.choose("rows", 960, 950)
        ending = self.choose("ending", "", "", "sys.exit(0)")
        body = lines(
            *self.set_up, loop, "torch.save(model.state_dict(), 'final.pt')", *self.after, "log(ended=1)", ending
        )
        if self.choose("place", "module", "main") == "main":
            body = lines(block("def main():", body), block("if __name__ == '__main__':", "main()"))
        return lines(
            "import copy, itertools, math, os, sys, torch\n<<wrap:||import diloco>>",
            "from torch.optim.lr_scheduler import *\nfrom torch.utils.data import DataLoader",
            "from probe import Meter, Net, bar, evaluate, log, loss_of, marked, table",
            self.choose("seed", "torch.manual_seed(0)", "torch.manual_seed(0)", ""),
            f"EPOCHS, BATCH, LR = 4, 16, 4e-3\ntrain_set = table({3840 if form == 'indexed' else rows})",
            "X, Y = train_set.tensors",
            body + "\n",
        )

    def schedule(self):
        kinds = ["", *PER_STEP, "by hand", "by hand", "plateau", "decay in evaluation"]
        kind = self.choose(
            "schedule", *kinds, *([*PER_EPOCH, "by index", "restarts"] if self.has_epochs else ["milestone"])
        )
        if made := PER_STEP.get(kind) or PER_EPOCH.get(kind):
            self.set_up.append(f"scheduler = {made}")
            where = (
                self.choose("stepped in", self.epoch_ends, self.evaluation) if kind in PER_EPOCH else self.after_step
            )
            self.traits["stepped in"] = "evaluation" if where is self.evaluation else "loop"
            where.append("scheduler.step()")
        elif kind == "by hand":
            self.set_up.append(block("def get_lr(it):", "return LR * min((it + 1) / 20, 1.05 - it / (STEPS + 99))"))
            number = f"({self.number} - <<counter:0||{self.first} * len(loader)>>)" if self.has_epochs else "step"
            self.before_step.append(SET_RATE.format(f"get_lr({number})"))
        elif kind == "by index":
            self.before_step.append(SET_RATE.format("LR * (1.3 - (epoch + i / len(loader)) / EPOCHS)"))
        elif kind == "restarts":
            self.set_up.append("scheduler = CosineAnnealingWarmRestarts(optimizer, 6)")
            self.after_step.append("scheduler.step(epoch + i / len(loader))")
        elif kind == "milestone":
            self.before_step.append(block("if step >= 160:", SET_RATE.format("LR / 10")))
        elif kind == "plateau":
            self.set_up.append("scheduler = ReduceLROnPlateau(optimizer, factor=0.5, patience=0)")
            self.evaluation.append("scheduler.step(score)")
        elif kind:
            self.evaluation.append(block("for group in optimizer.param_groups:", "group['lr'] *= 0.8"))
        self.saved += ["optimizer", *(["scheduler"] if any("scheduler =" in line for line in self.set_up) else [])]

    def metric(self):
        """Each reports a mean of ones, so any other result shows a wrong divisor."""
        kinds = ("batches", "samples", "counted", "window", "meter") if self.has_epochs else ("meter", "counted")
        kind = self.choose("metric", "", *kinds)
        begins, ends = (self.epoch_begins, self.epoch_ends) if self.has_epochs else (self.set_up, self.after)
        if kind == "meter":
            begins.append("meter = Meter()"), self.in_iteration.append("meter.update(1.0, len(y))")
            ends.append("log(mean=meter.avg)")
        elif kind == "window":
            begins.append("running = 0.0")
            self.in_iteration += ["running += 1.0", block("if i % 5 == 4:", "print(loss.item())", "running = 0.0")]
        elif kind:
            begins.append("correct = seen = 0")
            self.in_iteration += [f"correct += {'1.0' if kind == 'batches' else 'len(y)'}", "seen += len(y)"]
            divisor = {"batches": "len(loader)", "counted": "seen"}.get(kind)
            ends.append(f"log(mean=correct / {divisor or '<<divisor:len(loader.dataset)||optimizer.epoch_samples>>'})")

    def average(self):
        kind = self.choose("average", "", "", "", "torch", "by hand")
        if kind == "torch":
            decay = "multi_avg_fn=torch.optim.swa_utils.get_ema_multi_avg_fn(0.97)"
            self.set_up.append(f"ema = marked(torch.optim.swa_utils.AveragedModel(model, {decay}))")
            self.after_step.append("ema.update_parameters(model)")
        elif kind:
            self.set_up.append("ema = marked(copy.deepcopy(model).requires_grad_(False))")
            pairs = "for mean, weight in zip(ema.parameters(), model.parameters()):"
            self.after_step.append(block(pairs, "mean.mul_(0.97).add_(weight.data, alpha=0.03)"))
        if kind:
            self.kept.append("<<average:||ema, >>" if kind == "torch" else "<<wrap:||ema, >>")
            (
                self.saved.append("ema"),
                self.after.append("torch.save(getattr(ema, 'module', ema).state_dict(), 'ema.pt')"),
            )

    def checkpoints(self):
        counter = "epoch" if self.has_epochs else "step"
        self.start = str(self.first)
        if self.choose("best", False, True):
            best = "<<best:lowest||best['loss']>>"
            (
                self.set_up.append("<<best:lowest = math.inf||best = {'loss': math.inf}>>"),
                self.kept.append("<<best:||best, >>"),
            )
            saves = block(f"if val_loss < {best}:", f"{best} = val_loss", "torch.save(model.state_dict(), 'best.pt')")
            self.evaluation += ["log(val_loss=val_loss)", saves]
        if self.choose("resume", "", "", "if it can", "from a checkpoint") and self.traits["loop"] != "cycle":
            states = ", ".join(f"{name}={name}.state_dict()" for name in self.saved)
            self.evaluation.append(f"torch.save(dict({states}, at={counter}), 'last.pt')")
            loads = [f"{name}.load_state_dict(saved['{name}'])" for name in self.saved]
            loading = block(
                "if os.path.exists('last.pt'):", "saved = torch.load('last.pt')", *loads, "start = saved['at'] + 1"
            )
            self.set_up += [f"start = {self.first}", loading]
            self.start = "start"
        else:
            self.traits["resume"] = ""
        if self.choose("early stop", False, False, False, True):
            self.evaluation.append(block("if score > 1.2:", "<<wrap:stop = True||break>>"))
            self.set_up.append("<<wrap:stop = False||>>")

    def evaluating(self, head, argument):
        if not self.evaluation:
            return ""
        # The score depends only on the progress, so that both runs decide alike. It is lowest after a third.
        progress = f"(epoch + 1 - {self.first}) / EPOCHS" if self.has_epochs else "max(1, round(step / 60)) / 4"
        first = f"val_loss, score = evaluate(model), 1 + abs({progress} - 0.4)"
        paused = block(f"<<wrap:{head}||for _ in optimizer.pause({argument}):>>", first, *self.evaluation)
        return lines(paused, "<<wrap:if stop: break||>>" if self.traits["early stop"] else "")

    def training(self, number):
        backward = f"loss = loss_of(model, x, y) / {self.group}\nloss.backward()"
        clip = self.choose("clipping", "", "torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)")
        step = lines(clip, "optimizer.step()", "optimizer.zero_grad()", *self.after_step)
        stepping = block(f"if ({number} + 1) % {self.group} == 0:", step) if self.group > 1 else step
        return lines(*self.before_step, backward, stepping, *self.in_iteration)

    def options(self):
        start = f"<<start:||, start={self.start}>>" if self.start == "start" else f", start={self.start}" * self.first
        return start + (f", keep=[{''.join(self.kept)}]" if self.kept else "")

    def call(self, before, after):
        """Marks a changed line that has further changes within it."""
        wrapped = self.choose("progress bar", "{}", "bar({})")
        head, *rest = re.split(r"(<<.*?>>)", after)
        parts = [one if one.startswith("<<") else f"<<wrap:||{one}>>" for one in rest]
        return wrapped.format(f"<<wrap:{before}||{head}>>" + "".join(parts))

    def loop_over_steps(self, form):
        draws = {
            "indexed": "x, y = X[step * BATCH : (step + 1) * BATCH], Y[step * BATCH : (step + 1) * BATCH]",
            "seeded": "torch.manual_seed(1000 + step)\nrows = torch.randint(len(X), (BATCH,))\nx, y = X[rows], Y[rows]",
            "cycle": "",
        }
        draw = draws.get(form, "rows = torch.randint(len(X), (BATCH,))\nx, y = X[rows], Y[rows]")
        limit = self.choose("leaving", "", "", "if step == STEPS - 1: break", "if step >= 199: break")
        limit = "if step >= STEPS - 1: break" if form == "while" else limit
        last = f"STEPS + {self.first}"
        body = lines(
            draw,
            self.training(f"step - {self.first}"),
            block("if step % 50 == 0:", "log(at_step=step)"),
            block(f"if step == {last} - 1:", "log(at_last=step)"),
            self.evaluating("if step % 60 == 59 or step == STEPS - 1:", "60").replace("% 60 == 59 or", "% 60 == 0 or"),
            limit,
        )
        if form == "cycle":
            batches = "zip(range(STEPS), itertools.chain.from_iterable(itertools.repeat(loader)))"
            return block(
                f"for step, (x, y) in {self.call(batches, f'optimizer.batches(loader, steps=STEPS{self.options()})')}:",
                body,
            )
        numbers = f"itertools.count({self.start})" if form == "while" else f"range({self.start}, {last})"
        return block(f"for step in {self.call(numbers, f'optimizer.steps({last}{self.options()})')}:", body)

    def loop_over_epochs(self, form):
        needs_index = self.group > 1 or self.traits["schedule"] in ("by index", "restarts")
        batches = self.choose("inner progress bar", "loader", "bar(loader)")
        head = f"for i, (x, y) in {'<<index:||optimizer.>>' * needs_index}enumerate({batches}):"
        uses_counter = self.traits["schedule"] == "by hand"
        inner = block(head, self.training("i"), "<<counter:global_step += 1||>>" * uses_counter)
        counter = f"<<counter:global_step = (epoch - {self.first}) * len(loader)||>>" * uses_counter
        sums = [line for line in self.epoch_ends if line.startswith("log(")]
        epoch = lines("model.train()", counter, *self.epoch_begins, inner, *sums)
        if form == "function":
            self.set_up.append(block("def train_one_epoch(model, loader, optimizer, epoch):", epoch))
            epoch = "train_one_epoch(model, loader, optimizer, epoch)"
        last = f"EPOCHS + {self.first}"
        numbers = self.call(f"range({self.start}, {last})", f"optimizer.epochs({last}, loader{self.options()})")
        rest = [line for line in self.epoch_ends if line not in sums]
        return block(f"for epoch in {numbers}:", epoch, *rest, self.evaluating("if True:", ""))


def script_of(seed):
    writer = Writer(seed)
    template = writer.write()
    rules = sorted({found[1] for found in CHANGE.finditer(template)} & set(MAY_BE_OVERLOOKED))
    if writer.first:  # Without its `start` it would be another script alone too.
        rules = [rule for rule in rules if rule != "start"]
    overlooked = writer.random.choice(rules) if rules and writer.random.random() < 0.08 else ""
    return Script(seed, writer.traits, template, overlooked)
