"""Backward passes that cross two `lu.layerwise` contexts."""

import copy
import warnings

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import minilayup as lu
from tests.loops.common import OPTIMIZERS, assert_same_weights, compute_loss, make_batches, make_mlp


class Critic(nn.Module):
    """A GAN critic that takes a keyword argument and returns a dictionary."""

    def __init__(self):
        super().__init__()
        self.features = nn.Sequential(nn.Linear(3, 16), nn.Tanh())
        self.head = nn.Linear(16, 1)

    def forward(self, *, samples):
        features = self.features(samples)
        return {"score": self.head(features), "features": features}


def train_gan(generator, critic, critic_micro_batches, step):
    """Train a GAN with feature matching, so that the generator's loss also uses the critic's output on real samples."""
    torch.manual_seed(1)
    for iteration in range(1, 21):
        real_samples = torch.randn(16, 3) + 2
        noise = torch.randn(16, 12)

        real = critic(samples=real_samples)
        fake = critic(samples=generator(noise).detach())
        (F.softplus(-real["score"]).mean() + F.softplus(fake["score"]).mean()).backward()
        if iteration % critic_micro_batches == 0:
            step(critic)

        fake = critic(samples=generator(noise))
        real = critic(samples=real_samples)
        critic_grads = [copy.deepcopy(parameter.grad) for parameter in critic.parameters()]
        (F.softplus(-fake["score"]).mean() + F.mse_loss(fake["features"], real["features"])).backward()
        for parameter, grad in zip(critic.parameters(), critic_grads):
            parameter.grad = grad
        step(generator)


@pytest.mark.parametrize("micro_batches", [1, 2])
def test_gan_with_two_contexts_matches_two_optimizers(micro_batches):
    torch.manual_seed(0)
    generator = make_mlp(outputs=3)
    critic = Critic()
    reference_generator = copy.deepcopy(generator)
    reference_critic = copy.deepcopy(critic)
    rule, make_optimizer = OPTIMIZERS["momentum"]
    optimizers = {model: make_optimizer(model.parameters()) for model in (reference_generator, reference_critic)}

    def step(model):
        optimizers[model].step()
        optimizers[model].zero_grad()

    train_gan(reference_generator, reference_critic, micro_batches, step)
    with (
        lu.layerwise(generator, rule) as generator_context,
        lu.layerwise(critic, rule, micro_batches=micro_batches) as critic_context,
    ):
        critic_context.steps = 1  # A critic that has never taken a step is rejected.
        with pytest.warns(UserWarning, match="leaves this model unchanged") as caught:
            train_gan(generator, critic, micro_batches, step=lambda model: None)

    assert [warning.filename for warning in caught] == [__file__]
    assert generator_context.steps == 20
    assert critic_context.steps == 1 + 20 // micro_batches
    assert_same_weights(generator, reference_generator, atol=1e-6)
    assert_same_weights(critic, reference_critic, atol=1e-6)


def test_ambiguous_backward_pass_is_rejected_and_the_suggested_fixes_work():
    encoder = make_mlp(outputs=12)
    head = make_mlp()
    [(x, y)] = make_batches(1)
    with lu.layerwise(encoder) as encoder_context, lu.layerwise(head) as head_context:
        with pytest.raises(lu.ArgumentError, match=r"requires_grad_\(False\).*\.detach\(\).*one context"):
            head(encoder(x))
        with torch.no_grad():
            head(encoder(x))

        compute_loss(head, encoder(x).detach(), y).backward()
        assert encoder_context.steps == 0
        assert head_context.steps == 1

        with warnings.catch_warnings():
            warnings.simplefilter("error")
            head.requires_grad_(False)
            compute_loss(head, encoder(x), y).backward()
            head.requires_grad_(True)
            compute_loss(head, x, y).backward()
        assert encoder_context.steps == 1
        assert head_context.steps == 2
