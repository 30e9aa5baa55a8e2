"""Reference solutions for lesson 04."""

# %% 04.1
# ηh = 0.05 · 4 = 0.2. The stability limit 2 sin(π / (4τ + 2)) is 0.2091 at τ = 7 and 0.1845 at τ = 8, so a staleness of
# 7 is still stable. n workers have a staleness of n - 1, which allows eight workers.
from minilayup import theory

eta_h = 0.05 * 4
tau = 0
while theory.delay_border(tau + 1) > eta_h:
    tau += 1
answer_04_1 = tau + 1

# %% 04.2
# Eight workers have the staleness τ = 7, where the stability limit is 10% of that for one worker. One worker's critical
# learning rate is about 0.55, so the theory puts the limit for eight at 0.057. A little less than half of that damps the
# oscillation and still converges in time. (0.2 / 8 = 0.025 works too, because the limit falls roughly as 1/n.) The batch
# size stays at 32: larger batches give fewer updates with the same staleness.
critical_lr = 0.55
relative_limit = theory.delay_border(7) / theory.delay_border(0)
answer_04_2 = {"lr": 0.45 * relative_limit * critical_lr, "batch_size": 32}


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


# %% 04.4
# Each thread trains its own copy of the module, so .grad is private. Assigning .data makes the copy's parameters use the
# model's storage, so the optimizer's in-place update is visible to all threads at once. It also leaves each parameter
# its own version counter, so autograd does not object when another thread writes during a backward pass.
def hogwild(model, loss_fn, batches, lr, num_threads):
    import copy
    import threading

    import torch

    def worker(shard):
        view = copy.deepcopy(model)
        for private, shared in zip(view.parameters(), model.parameters()):
            private.data = shared.data
        optimizer = torch.optim.SGD(view.parameters(), lr=lr)
        for inputs, targets in shard:
            optimizer.zero_grad()
            loss_fn(view(inputs), targets).backward()
            optimizer.step()

    threads = [threading.Thread(target=worker, args=(batches[k::num_threads],)) for k in range(num_threads)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


answer_04_4 = hogwild
