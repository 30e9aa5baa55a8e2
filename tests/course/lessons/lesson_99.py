"""What lesson 99 shows, and the mistakes that its checks must tell apart."""

from dataclasses import replace

from minilayup.course.figures.claims import Claim, interval

SYNC = "ClaimCard claim='LayUp 1.32 × SyncSGD'"
DELAYS = "ClaimCard claim='PD-ASGD 5.95 × SyncSGD'"

FINDINGS = [
    # the first two curves are as claimed, and all eight together leave it open
    (f"{SYNC} seeds=2", lambda data: min(data["ratios"]) > data["times"] and data["verdict"] == "cannot be told"),
    (f"{SYNC} seeds=8", lambda data: min(data["ratios"]) < 1 and data["verdict"] == "cannot be told"),
    (f"{SYNC} seeds=1", lambda data: data["interval"] == []),
    # the same claim, another condition
    (f"{SYNC} condition='IID, one 4x slower' seeds=8", lambda data: data["verdict"] == "holds"),
    (f"{DELAYS} condition='IID, one 4x slower'", lambda data: data["verdict"] == "does not hold"),
    (f"{DELAYS} condition='IID, one 10x slower'", lambda data: data["verdict"] == "holds"),
    # the same runs, another metric
    (f"{SYNC} condition='IID, one 4x slower' metric=samples", lambda data: data["verdict"] != "holds"),
    (f"{SYNC} condition='skewed, equal' metric=seconds", lambda data: None in data["ratios"]),
]

FAR = Claim("LayUp", "SyncSGD", times=3, condition="IID, one 10x slower", seeds=range(20, 23))
NEAR = replace(FAR, condition="IID, equal")


def both(one=FAR, other=NEAR, **changed):
    return {"holds": replace(one, **changed), "does not hold": replace(other, **changed)}


def judge(stop, first=3, most=20):
    """A judge that looks at the interval after each seed from the ``first`` on, or only at the end."""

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
        "one faster curve proves it": (1, "proves nothing"),
        "as many as in the figure": (8, "go on until"),
        "twice the precision, twice the seeds": (14, "four times"),
        "1.96 for t": (17, "t is larger"),
        "to be on the safe side": (60, "fewer are"),
    },
    "99.2": {
        "one faster curve proves it": (both(seeds=[20]), "has no interval"),
        "the seeds that gave the idea": (both(seeds=range(4)), "cannot also confirm it"),
        "the threshold moves along": (both(other=replace(NEAR, times=4)), "another claim"),
        "the same condition twice": (both(other=FAR), "where does it not"),
        "the wrong way round": (both(NEAR, FAR), "the opposite"),
        "the threshold is what was measured": (both(times=8.2), "too close"),
        "words": ({"holds": "LayUp is faster", "does not hold": "never"}, "must be claims"),
    },
    "99.3": {
        "as it was": (judge(stop=True), "another chance"),
        "the mean is enough": (lambda ratio, times: interval([ratio(k) for k in range(20)])[0] >= times, "coin"),
        "the first three seeds": (judge(stop=False, most=3), "blind"),
        "never": (lambda ratio, times: False, "blind"),
    },
}
