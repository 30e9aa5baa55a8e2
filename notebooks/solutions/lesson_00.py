"""Reference solutions for lesson 00."""

# %% 00.1
# Without a barrier, seven of the eight workers keep their full throughput and the straggler keeps a quarter:
# (7 + 1/4) / 8. In general it is (n - 1 + 1/k) / n, which is minilayup.theory.straggler_speed(n, k)[1].
answer_00_1 = 100 * (7 + 1 / 4) / 8

# %% 00.2
# There were three bugs: the run used real threads, whose update order depends on the OS scheduler; it drew a new seed
# on each call; and it slowed down worker 1. (The sample count was correct: 20 batches of 32.)
import minilayup as lu


def answer_00_2():
    return lu.train(
        lu.tasks.fashion_mnist("mlp"),
        lu.Hogwild(3),
        samples=640,
        batch_size=32,
        engine=lu.Virtual(),
        slow={0: 4.0},
        seed=0,
    )


# %% 00.3
# With a barrier, 1/k of the throughput remains for any number of workers, so the slowdown k must exceed 5. Without one,
# (n - 1 + 1/k) / n remains: one straggler matters less as the worker count n grows. For k = 6, n must exceed 16.7.
answer_00_3 = (20, 6)
