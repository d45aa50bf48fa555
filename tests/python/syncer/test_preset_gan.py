"""Two learners train a GAN nearly as well as its script does in twice their steps."""

import copy
import statistics

import torch
from torch import nn
from torch.nn.functional import softplus

from diloco.sim import LearnerSpec, VirtualCluster

STEPS = 1200


def real(count):
    across, noise = torch.randn(2, count)
    return torch.stack([across + 1, across.square() / 2 + 0.4 * noise - 1], 1)


def network(inputs, outputs):
    hidden = nn.Linear(inputs, 64), nn.LeakyReLU(0.2), nn.Linear(64, 64), nn.LeakyReLU(0.2)
    return nn.Sequential(*hidden, nn.Linear(64, outputs))


def distance_after_training(seed):
    torch.manual_seed(seed)
    model, optimizers = nn.ModuleList([network(8, 2), network(2, 1)]), {}

    def begin(learner, own):
        pairs = zip(own, (2e-4, 8e-4), strict=True)
        optimizers[learner] = [torch.optim.Adam(one.parameters(), lr, (0.5, 0.999), fused=True) for one, lr in pairs]

    def step(learner, own):
        (generator, critic), (of_generator, of_critic) = own, optimizers[learner]
        fake = generator(torch.randn(128, 8))
        own.zero_grad()
        (softplus(-critic(real(128))) + softplus(critic(fake.detach()))).mean().backward()
        of_critic.step()
        softplus(-critic(fake)).mean().backward()
        of_generator.step()
        return 1

    learners = [LearnerSpec(name, 1.0, jitter=0.05) for name in "ab"]
    cluster = VirtualCluster(learners, model=lambda _: copy.deepcopy(model), begin=begin, step=step, preset="auto")
    cluster.run_until(STEPS / 2)
    model.load_state_dict(cluster.global_parameters())
    made, wanted = model[0](torch.randn(2000, 8)).detach(), real(2000)
    return (2 * torch.cdist(made, wanted) - torch.cdist(made, made) - torch.cdist(wanted, wanted)).mean().item()


def test_the_generator_comes_closer_than_alone_in_the_same_time():
    # Alone, the median energy distance is 0.006 after all steps, and 0.016 after half of them.
    assert statistics.median(map(distance_after_training, range(3))) < 0.012
