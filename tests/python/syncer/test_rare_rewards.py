"""With rare rewards most gradients are zero, and the few long updates carry all that there is to learn."""

import pytest
import torch
from torch import nn

from diloco.sim import LearnerSpec, VirtualCluster

PROMPTS, WORDS, GROUP, STEPS = 4, 30, 8, 400
ANSWERS = torch.arange(2 * PROMPTS).view(PROMPTS, 2, 1)


class Policy(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed, self.up = nn.Embedding(PROMPTS, 32), nn.Linear(32, 64)
        self.mid, self.lm_head = nn.Linear(64, 64), nn.Linear(64, 2 * WORDS)

    def forward(self, prompt):
        hidden = self.mid(self.up(self.embed(prompt)).relu()).relu()
        return self.lm_head(hidden).unflatten(-1, (2, WORDS)).log_softmax(-1)

    def success(self):
        return self(torch.arange(PROMPTS)).gather(2, ANSWERS).sum((1, 2)).exp().mean().item()


class Run(VirtualCluster):
    def __init__(self, seed, weight_decay=0.01, **settings):
        torch.manual_seed(seed)
        self.policies = [Policy() for _ in range(4)]
        self.optimizers = [
            torch.optim.AdamW(policy.parameters(), lr=1e-3, weight_decay=weight_decay, fused=True)
            for policy in self.policies
        ]
        for policy in self.policies:
            policy.load_state_dict(self.policies[0].state_dict())
        learners = [LearnerSpec(f"l{i}") for i in range(4)]
        super().__init__(learners, model=self.policies.__getitem__, step=self.reinforce, preset="finetune", **settings)

    def reinforce(self, learner, policy):
        prompt = torch.randint(PROMPTS, ())
        log_p = policy(prompt)
        sampled = torch.multinomial(log_p.exp(), GROUP, replacement=True)
        reward = (sampled == ANSWERS[prompt]).all(0).float()
        advantage = (reward - reward.mean()) / (reward.std() + 1e-4)
        policy.zero_grad()
        (-advantage * log_p.gather(1, sampled).sum(0)).mean().backward()
        self.optimizers[learner].step()

    def named(self):
        return {row["id"] for row in self.status()["learners"] if row["outliers"]}


# With a tiny weight decay, the first reward is also beyond max_norm_ratio times the usual norm.
@pytest.mark.parametrize(("seed", "weight_decay"), [(1, 0.01), (2, 0), (0, 1e-4)])
def test_no_reward_is_thrown_away(seed, weight_decay):
    run = Run(seed, weight_decay)
    run.run_until(STEPS)
    assert run.status()["refused"] == {} and not run.named()
    unguarded = Run(seed, weight_decay, outliers="warn", max_norm_ratio=0)
    unguarded.run_until(STEPS)
    assert run.policies[0].success() >= 0.8 * unguarded.policies[0].success() > 2 / WORDS**2


@pytest.mark.parametrize("fault", ["flip", "rate", "load"])
def test_a_fault_among_resting_learners_is_still_refused(fault):
    run = Run(0)
    run.run_until(50)
    if fault == "flip":
        run.policies[1].mid.weight.data[3, 5] += 100
    elif fault == "rate":
        run.optimizers[1].param_groups[0]["lr"] *= 30
    else:
        run.policies[1].load_state_dict(Policy().state_dict())
    run.run_until(STEPS if fault == "rate" else 100)
    assert run.named() == {"l1"} and run.status()["refused"]["outlier"] > 0
