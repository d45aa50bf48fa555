"""One run of a script: alone, with DDP, or divided among learners in simulated time."""

from __future__ import annotations

import copy
import math
from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import LambdaLR

from benchmarks.peers.race.inner import outer_optimizer
from benchmarks.quality.run import DATA_PARALLEL, STEP_JITTER, TORCHFT, Outcome, checked_merges, link, settings_in
from benchmarks.quality.script import Loss
from benchmarks.quality.scripts import SCRIPTS
from benchmarks.quality.traffic import bf16_bytes, less_traffic
from benchmarks.quality.trainer import Muon
from diloco.sim import LearnerSpec, VirtualCluster

LAST_SYNC_STEPS = 40
PAPERS_OUTER_LR, PAPERS_MOMENTUM = 0.7, 0.9


@dataclass(frozen=True)
class ScriptRun:
    """Time is counted in steps of the fastest learner. Every learner or rank has the script's batch size."""

    method: str  # as in Run. DATA_PARALLEL with one learner is the script alone.
    script: str
    learners: int = 1
    length: float = 1.0  # times the script's own number of samples
    rate: float = 1.0  # times the script's own learning rate
    ddp_rate: float = 1.0  # a further factor on the rate, which the script alone does not get
    seed: int = 0
    weights: str = "float32"
    slowest: float = 1.0  # The learners' step times rise evenly from 1 to this.
    late: float = 0.0  # The second half of the learners starts after this share of the samples.
    model_steps: float = 0.0  # the time that the trained weights need over a link in bf16; 0 is a free link
    up_steps: float = 0.0  # the same for an uplink, if that is slower
    headers: bool = False  # whether headers and control messages take time on a link

    def alone(self, share: float = 1.0) -> ScriptRun:
        """Returns the script alone on that share of the samples, with a schedule of that length."""
        length = share * self.length
        return ScriptRun(DATA_PARALLEL, self.script, 1, length, self.rate, seed=self.seed, weights=self.weights)


class Objective(nn.Module):
    """Maps a batch of rows to their mean loss."""

    def __init__(self, net: nn.Module, loss: Loss) -> None:
        super().__init__()
        self.net, self._loss = net, loss

    def forward(self, rows: Tensor) -> Tensor:
        return self._loss(self.net, rows)


class Job:
    """Holds what a run's learners share: the first weights, the schedule, and batches that each go to one of them."""

    def __init__(self, run: ScriptRun) -> None:
        self.script = script = SCRIPTS[run.script]
        self.lr, self.steps = run.rate * run.ddp_rate * script.lr, round(run.length * script.steps)
        data = script.data()
        torch.manual_seed(run.seed)
        self.model = Objective(script.net(data), script.loss)
        for parameter in self.model.parameters():
            parameter.data = parameter.data.to(getattr(torch, run.weights))
        self._held_out, rows = data.rows[: script.held_out_rows], data.rows[script.held_out_rows :]
        samples = self.steps * script.batch
        self._rows = rows[torch.cat([torch.randperm(len(rows)) for _ in range(1 + samples // len(rows))])[:samples]]
        self._taken, self.has_diverged = 0, False

    @property
    def is_done(self) -> bool:
        return self._taken >= self.steps or self.has_diverged

    def take(self, batches: int) -> Tensor:
        first, self._taken = self._taken * self.script.batch, self._taken + batches
        return self._rows[first : self._taken * self.script.batch]

    def share_of_rate(self) -> float:
        progress, warm_up = self._taken / self.steps, self.script.warm_up
        if self.script.is_plain:
            return 1.0 if progress < 2 / 3 else 0.1
        if progress < warm_up:
            return (self._taken + 1) / (self.steps * warm_up + 1)
        return max(0.0, 1 - progress) / (1 - warm_up)

    def replica(self) -> Objective:
        """Returns a copy of the model that shares its frozen parameters."""
        return copy.deepcopy(self.model, {id(one): one for one in self.model.parameters() if not one.requires_grad})

    def load(self, weights: dict[str, Tensor]) -> None:
        for name, parameter in self.model.named_parameters():
            if parameter.requires_grad:
                parameter.data.copy_(weights[name])

    @torch.no_grad()
    def held_out_loss(self) -> float:
        """The loss of a model that has diverged is infinite."""
        parts = torch.split(self._held_out, 64)
        loss = sum(float(self.model(rows)) * len(rows) for rows in parts) / len(self._held_out)
        return math.inf if math.isnan(loss) else loss


class Loop:
    """The training loop of one learner, or of all ranks of DDP together."""

    def __init__(self, job: Job, model: nn.Module, ranks: int = 1) -> None:
        self._job, self._model, self._ranks = job, model, ranks
        self._trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
        matrices = _hidden_matrices(model) if job.script.muon else []
        others = [one for one in self._trained if not any(one is matrix for matrix in matrices)]
        self._optimizers = [job.script.optimizer(others, lr=job.lr), *([Muon(matrices, job.lr)] if matrices else [])]
        self._schedulers = [LambdaLR(one, lambda _: job.share_of_rate()) for one in self._optimizers]
        self._has_begun = False

    def step(self) -> int:
        """Returns the number of samples, or 0 if none are left. The optimizers then still show this step's rate."""
        if self._job.is_done:
            return 0
        for optimizer, scheduler in zip(self._optimizers, self._schedulers, strict=True):
            if self._has_begun:
                scheduler.step()
            else:  # A scheduler may not step yet, and other learners have moved the schedule since it was made.
                optimizer.param_groups[0]["lr"] = self._job.lr * self._job.share_of_rate()
        self._has_begun = True
        self._model(batch := self._job.take(self._ranks)).backward()
        if not self._job.script.is_plain:
            nn.utils.clip_grad_norm_(self._trained, 1.0, foreach=True)
        for optimizer in self._optimizers:
            optimizer.step()
            optimizer.zero_grad()
        if self._job.script.is_plain:
            self._job.has_diverged |= not nn.utils.get_total_norm(self._trained, foreach=True).isfinite()
        return len(batch)


def _hidden_matrices(model: nn.Module) -> list[nn.Parameter]:
    tables = "embed_tokens.weight", "lm_head.weight"
    return [one for name, one in model.named_parameters() if one.dim() == 2 and not name.endswith(tables)]


def train_script(run: ScriptRun) -> Outcome:
    torch.set_num_threads(1)
    job = Job(run)
    if run.method != DATA_PARALLEL:
        return _in_lockstep(run, job) if run.method.startswith(TORCHFT) else _divided(run, job)
    loop = Loop(job, job.model, run.learners)
    while loop.step():
        pass
    return Outcome(job.held_out_loss(), less_traffic=1.0)


def _in_lockstep(run: ScriptRun, job: Job) -> Outcome:
    """The arithmetic of torchft's DiLoCo with one fragment and no delay, in so many equal rounds."""
    rounds, models = int(settings_in(run.method)["rounds"]), [job.replica() for _ in range(run.learners)]
    loops = [Loop(job, model) for model in models]
    weights, *local = ([one for one in model.parameters() if one.requires_grad] for model in (job.model, *models))
    outer = outer_optimizer(list(weights), PAPERS_OUTER_LR, PAPERS_MOMENTUM)
    steps = math.ceil(job.steps / run.learners)
    for done in range(rounds):
        for loop in loops * ((done + 1) * steps // rounds - done * steps // rounds):
            loop.step()
        with torch.no_grad():
            for weight, *own in zip(weights, *local, strict=True):
                weight.grad = weight - torch.stack(own).mean(0)
            outer.step()
            for own in local:
                torch._foreach_copy_(list(own), list(weights))
    return Outcome(job.held_out_loss(), less_traffic=steps / rounds / 2)


def _divided(run: ScriptRun, job: Job) -> Outcome:
    first_site, settings = (run.learners + 1) // 2, settings_in(run.method)
    specs = [
        LearnerSpec(
            f"l{i}",
            step_s,
            start_s=i / run.learners + (i >= first_site) * run.late * job.steps / first_site,
            jitter=STEP_JITTER,
            bytes_per_s=None if i else 0.0,  # The first learner is beside the syncer.
            up_bytes_per_s=bf16_bytes(job.model) / run.up_steps if i and run.up_steps else None,
        )
        for i, step_s in enumerate(torch.linspace(1, run.slowest, run.learners).tolist())
    ]
    loops: dict[int, Loop] = {}
    cluster = VirtualCluster(
        specs,
        model=lambda _: job.replica(),
        begin=lambda i, own: loops.update({i: Loop(job, own)}),
        step=lambda i, _: loops[i].step(),
        settings=settings,
        seed=run.seed + 1,
        framing=run.headers,
        **link(job.model, run.model_steps),
    )
    while not job.is_done:
        cluster.run_until(cluster.now + 1)
    if job.has_diverged:
        return Outcome(math.inf, less_traffic=1.0)
    cluster.run_until(cluster.now + LAST_SYNC_STEPS + 2 * max(run.model_steps, run.up_steps))
    merges = checked_merges(cluster, run)
    job.load(cluster.global_parameters())
    traffic = less_traffic(job.model, settings, merges, run.learners, job.steps / run.learners)
    end = max(merge.at for merge in cluster.merges() if any(one.end > one.start for one in merge.members))
    return Outcome(job.held_out_loss(), less_traffic=traffic, duration=end / (job.steps / run.learners))
