"""Reference solutions for lesson 04."""

# %% 04.1
# η·λ = 0.05 · 4 = 0.2. The stability threshold 2 sin(π / (2 (2τ + 1))) is 0.2091 at τ = 7 and 0.1846 at τ = 8, so a
# staleness of 7 is still stable. N workers have a staleness of N - 1, which allows eight workers.
from minilayup import theory

eta_lambda = 0.05 * 4
tau = 0
while theory.delay_border(tau + 1) > eta_lambda:
    tau += 1
answer_04_1 = tau + 1

# %% 04.2
# Eight workers have a staleness of about 6.2, where the stability threshold is 12% of that without delay. One worker's
# critical (largest usable) learning rate is about 0.55, so eight diverge above about 0.065. Less than half of that
# leaves a margin for oscillation and still converges in time. (0.2 / 8 = 0.025 works too, because the threshold scales
# roughly as 1/N.) The batch size stays at 32: larger batches give fewer updates with the same staleness.
one_workers_critical = 0.55
border = theory.delay_border(6) / theory.delay_border(0)
answer_04_2 = {"lr": 0.4 * border * one_workers_critical, "batch_size": 32}


# %% 04.3
# `theta -= …` modifies the array in place, and every entry of `past` aliases that array, so `past[-1 - tau]` always
# holds the latest weights. `theta = theta - …` creates a new array and leaves the earlier ones unchanged.
def late(gradient, theta, lr, tau, steps):
    past = [theta] * (tau + 1)
    for _ in range(steps):
        theta = theta - lr * gradient(past[-1 - tau])
        past.append(theta)
    return past[tau:]


answer_04_3 = late
