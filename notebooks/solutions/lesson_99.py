"""Reference solutions for lesson 99."""

# %% 99.1
# The confidence interval's half-width is t·s/√n. Since t also depends on n, increase n until the interval is narrow
# enough. This is a minimum: the sample mean differs from the true mean, so 20 seeds are conclusive only about half of
# the time. For higher power, preregister two or three times as many.
import math

from minilayup.course.figures import claims

answer_99_1 = 2
while claims.half_width(0.2, answer_99_1) > math.log(1.32 / 1.20):
    answer_99_1 += 1

# %% 99.2
# Synchronous SGD waits for the slowest worker. With equal workers, LayUp reaches the target accuracy barely sooner.
# With a 10x straggler, it is about eight times as fast. A threshold of 3 is far from both, so three seeds are enough.
from dataclasses import replace

from minilayup.course.figures import claims

slow = claims.Claim("LayUp", "SyncSGD", times=3, condition="IID, one 10x slower", seeds=range(200, 203))
answer_99_2 = {"reached": slow, "not reached": replace(slow, condition="IID, equal")}


# %% 99.3
# The function tested after each seed and stopped at the first significant result (optional stopping), which gave it up
# to 18 chances of a false positive. Fix the number of seeds in advance and test the confidence interval once.
def judge(ratio, times, most=20):
    _, low, _ = claims.interval([ratio(seed) for seed in range(most)])
    return low >= times


answer_99_3 = judge
