"""Test data for lesson 99: the wrong answers that its checks must recognize."""

from dataclasses import replace

from minilayup.course.figures.claims import Claim, interval

WITH_STRAGGLER = Claim("LayUp", "SyncSGD", times=3, condition="IID, one 10x slower", seeds=range(200, 203))
NO_STRAGGLER = replace(WITH_STRAGGLER, condition="IID, equal")
SHOWN = Claim("LayUp", "SyncSGD", times=1.32, condition="IID, one 4x slower", seeds=range(8, 13))


def both(one=WITH_STRAGGLER, other=NO_STRAGGLER, **changed):
    return {"reached": replace(one, **changed), "not reached": replace(other, **changed)}


def significance_test(stop, first=3, most=20):
    """Return a significance test that peeks after each seed from ``first`` on if ``stop``, else only at the end."""

    def answer(ratio, times):
        ratios = []
        for seed in range(most):
            ratios.append(ratio(seed))
            if len(ratios) >= first and (stop or len(ratios) == most) and interval(ratios)[1] >= times:
                return True
        return False

    return answer


MUTANTS = {
    "99.1": {
        "one faster curve proves it": (1, "single pair of runs"),
        "as many as in the stored results": (8, "continue until"),
        "twice the precision, twice the seeds": (14, "four times"),
        "1.96 for t": (17, "t is larger"),
        "to be on the safe side": (60, "fewer are"),
    },
    "99.2": {
        "one faster curve proves it": (both(seeds=[200]), "no useful interval"),
        "the seeds that gave the idea": (both(seeds=range(4)), "cannot also test it"),
        "the lesson's post-hoc claim": (both(SHOWN, times=2, seeds=range(8, 13)), "cannot also test it"),
        "the lesson's own claim": (both(SHOWN, replace(NO_STRAGGLER, times=1.32)), "cannot also test it"),
        "the seeds of the lesson's plot": (both(seeds=range(73_162, 73_165)), "[73162, 73163] for 'IID, equal'"),
        "the threshold moves along": (both(other=replace(NO_STRAGGLER, times=4)), "another claim"),
        "the same condition twice": (both(other=WITH_STRAGGLER), "two different conditions"),
        "swapped conditions": (both(NO_STRAGGLER, WITH_STRAGGLER), "the practice runs show the opposite"),
        "the threshold is what was measured": (both(times=8.2), "contains the threshold"),
        "words": ({"reached": "LayUp is faster", "not reached": "never"}, "must be claims"),
    },
    "99.3": {
        "unrepaired": (significance_test(stop=True), "another chance"),
        "the mean is enough": (lambda ratio, times: interval([ratio(k) for k in range(20)])[0] >= times, "the mean"),
        "stops early from the tenth seed on": (significance_test(stop=True, first=10), "too many false claims"),
        "a fixed threshold": (lambda ratio, times: significance_test(stop=False)(ratio, 1.5), "too many false claims"),
        "the first three seeds": (significance_test(stop=False, most=3), "too little power"),
        "never": (lambda ratio, times: False, "too little power"),
    },
}
