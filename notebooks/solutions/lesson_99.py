"""Reference answers of lesson 99."""

# %% 99.1
# Half of the interval is t·s/√n, and t depends on n as well: so go up until it is short enough. This is the least: the
# measured mean will not lie exactly on the true one, so with 20 seeds the claim is decided about every other time. Who
# wants to be sure registers two or three times as many.
import math

from minilayup.course.figures import claims

answer_99_1 = 2
while claims.half_width(0.2, answer_99_1) > math.log(1.32 / 1.20):
    answer_99_1 += 1

# %% 99.2
# Synchronous SGD waits for the slowest worker. With equal workers LayUp is hardly sooner there; with one that is ten
# times slower it is about eight times as soon. A threshold of 3 is far from both, so three seeds are enough.
from dataclasses import replace

from minilayup.course.figures import claims

slow = claims.Claim("LayUp", "SyncSGD", times=3, condition="IID, one 10x slower", seeds=range(20, 23))
answer_99_2 = {"holds": slow, "does not hold": replace(slow, condition="IID, equal")}


# %% 99.3
# It looked after each seed and stopped at the first look that it liked: up to 18 chances to be wrong, not one. The
# number of seeds is fixed before, and the interval is looked at once.
def judge(ratio, times, most=20):
    _, low, _ = claims.interval([ratio(seed) for seed in range(most)])
    return low >= times


answer_99_3 = judge
