"""The results in the README's prose, and those of the manual that no table shows, follow from the stored data."""

import re
from functools import partial
from statistics import fmean, median, stdev

import cifar10
import cifar10_study as study
import from_ddp_adam as adam
import from_ddp_time as timing
import guide_runs
import pytest
from comparisons_page import ROOT, get_final_runs, group_final_runs, load

from minilayup.experiments.paper.ratios import Ratio, Sample

WORDS = ["none", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine", "ten"]
FRACTIONS = {2: "half", 3: "a third", 4: "a quarter"}
NUMBER = re.compile(rf"\d|\b({'|'.join(WORDS)}|half|third|quarter|twice)\b", re.IGNORECASE)
NAMES = re.compile(r"ResNet-20|CIFAR-10|(one|two)-way", re.IGNORECASE)
TRAINING_IMAGES = 50_000
GET_RUN = guide_runs.read().__getitem__


def read_prose(page):
    """Return a page in one line, without emphasis and the targets of links."""
    text = re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", (ROOT / page).read_text("utf-8"))
    return " ".join(text.replace("**", "").split())


def get_mean(runs, key="accuracy"):
    return fmean(run[key] for run in runs.values())


def count_workers(runs):
    return int(re.search(r"workers=(\d+)", runs[0]["method"])[1])


def count_warm_up_steps(epochs, images, workers):
    return round(cifar10.WARM_UP * epochs * images / (workers * cifar10.BATCH_SIZE))


def get_controls(name):
    """Return the warm-ups without the recipe's rule, and how many of them exploded."""
    runs = [run for run in load("cifar10")["stability"].values() if (run["rule"], run["name"]) == ("linear", name)]
    return runs, sum("diverged" in run or run["largest_weight"] > 10 for run in runs)


def get_lead_over_dropping():
    """Return LayUp's speedup with a straggler over DDP without that worker."""
    _, slow, *_ = group_final_runs().values()
    return load("cifar10")["timing"]["ddp without the straggler"]["seconds"] / get_mean(slow["layup"], "seconds")


def make_readme_phrases():
    three, slow, eight, small, shared = group_final_runs().values()
    two_way, exploded = get_controls("layup")
    control, long_run = two_way[0], three["layup"][0]

    losses = [round(100 * (get_mean(three[name]) - get_mean(eight[name]))) for name in eight]
    largest_small_loss = max(100 * (get_mean(three[name]) - get_mean(small[name])) for name in small)
    speedup = round(get_mean(slow["ddp"], "seconds") / get_mean(slow["layup"], "seconds"))
    (slowdown,) = slow["layup"][0]["slow"].values()
    forward, backward = map(int, re.search(r"forward=(\d), backward=(\d)", shared["pd-asgd"][0]["method"]).groups())
    ddp_settings = {get_final_runs("ddp", stage)[0]["lr"] for stage in ("small_final", "small_control")}
    probability = re.search(r"probability=[\d.]+", long_run["method"])[0]

    return [
        f"for {long_run['epochs']} epochs",
        f"`{probability}`",
        f"{WORDS[forward]} forward and {WORDS[backward]} backward threads ({forward}F:{backward}B)",
        f"With {WORDS[count_workers(three['layup'])]} workers, LayUp matches",
        f"takes {FRACTIONS[speedup]} of its time if one worker is {WORDS[int(slowdown)]} times slower",
        f"Dropping that worker would cut LayUp's lead to a factor of {get_lead_over_dropping():.1f}",
        f"{WORDS[count_workers(eight['layup'])].title()} workers lose {WORDS[min(losses)]} to {WORDS[max(losses)]}",
        f"the same batches of {cifar10.BATCH_SIZE}",
        f"Batches of {small['layup'][0]['batch_size']} restore",
        f"within {WORDS[int(largest_small_loss) + 1]} point of {WORDS[count_workers(three['ddp'])]} workers",
        f"({WORDS[len(small['ddp'])]} seed,",
        f"the better of DDP's {WORDS[len(ddp_settings)]} settings",
        f"{WORDS[control['workers']]} two-way workers exploded with {WORDS[exploded]} of {WORDS[len(two_way)]} seeds",
    ]


def test_every_number_among_the_results_of_the_readme_comes_from_the_data():
    text = re.search(r"## Results (.*?) ## ", read_prose("README.md"))[1]
    for phrase in make_readme_phrases():
        assert phrase in text
        text = text.replace(phrase, "")
    assert not NUMBER.search(NAMES.sub("", text)), "Add the new number to make_readme_phrases."


def get_speedups(slowdown, turn):
    """Return the port's median speedups by model: over DDP and, with a straggler, over one rank."""
    runs = timing.time_rivals(GET_RUN)
    return {
        ddp.workload: [median(timing.get_speedups(runs[port], runs[rival])) for rival in (ddp, *control)]
        for ddp, port, *control in timing.list_rivals(GET_RUN)
        if (ddp.slowdown, ddp.turn) == (slowdown, turn)
    }


def quote_speedups(turn):
    """Return the speedups of both models over DDP, and those over one rank."""
    speedups = get_speedups(timing.SLOWDOWN, turn)
    return [f"{cnn:.1f} and {gpt:.1f}" for cnn, gpt in zip(speedups["CNN"], speedups["GPT"], strict=True)]


def test_timed_ports_reach_the_loss_of_their_rivals():
    runs = timing.time_rivals(GET_RUN)
    for ddp, port, *control in timing.list_rivals(GET_RUN):
        for rival in ddp, *control:
            losses = [run["loss"] for run in runs[rival]]
            assert fmean(run["loss"] for run in runs[port]) < fmean(losses) + stdev(losses)
        assert control or port.steps > ddp.steps  # With equal ranks, it "needs more steps and more time".


def test_readme_quotes_the_time_to_the_loss_of_ddp():
    over_ddp, over_one_rank = quote_speedups(timing.TURN)
    (equal,) = {f"{speedup:.1f}" for (speedup,) in get_speedups(1, 0).values()}
    ranks, slowdown, seeds = WORDS[timing.BASELINES["CNN"].ranks], WORDS[timing.SLOWDOWN], len(timing.TIMING_SEEDS)

    text = read_prose("README.md")
    assert f"{ranks} CPU ranks took turns of {WORDS[timing.TURN]} second at being {slowdown} times slower" in text
    assert f"a small CNN and a small GPT reached DDP's final loss {over_ddp} times as fast as with DDP" in text
    assert f"{over_one_rank} times as fast as on one rank alone (medians of {WORDS[seeds]} seeds)" in text
    assert f"with equal ranks, gossip had only {equal} times DDP's speed" in text


def test_port_beats_one_rank_only_if_the_straggler_moves():
    short, long = timing.OTHER_TURNS
    speedups = {turn: get_speedups(timing.SLOWDOWN, turn) for turn in (0, short, timing.TURN, long)}
    for model in timing.BASELINES:
        assert speedups[0][model][1] < 1.05  # "A permanent straggler is better dropped"
        assert all(min(speedups[turn][model]) > 1.05 for turn in (short, timing.TURN, long))


def test_readme_quotes_the_worst_run_with_a_moving_straggler():
    runs = timing.time_rivals(GET_RUN)
    moving = [rivals for rivals in timing.list_rivals(GET_RUN) if rivals[0].turn]
    over_ddp = min(min(timing.get_speedups(runs[port], runs[ddp])) for ddp, port, _ in moving)
    over_one_rank = min(min(timing.get_speedups(runs[port], runs[alone])) for _, port, alone in moving)
    phrase = "{} to {} seconds, the worst runs were {:.1f} times as fast as DDP and {:.1f} times as fast as one rank"
    assert phrase.format(*timing.OTHER_TURNS, over_ddp, over_one_rank) in read_prose("README.md")


def test_benchmarks_quote_the_settings():
    cnn, gpt = {ddp.workload: ddp for ddp, _ in timing.tune(GET_RUN)}.values()
    assert cnn.steps == gpt.steps

    text = read_prose("docs/benchmarks.md")
    assert f"turns of {WORDS[timing.TURN]} second" in text
    assert f"DDP takes {cnn.steps} steps, at a rate of {cnn.lr:.2g} for the CNN and {gpt.lr:g} for the GPT" in text


def test_benchmarks_quote_the_accuracies_with_large_batches():
    rows = adam.compare_large_batches(GET_RUN)
    tuned = min(rows, key=partial(guide_runs.get_mean, GET_RUN))
    low, best, high = (rows[tuned.scale(lr=factor)] for factor in (1 / 4, 1, 2))
    (workers,) = {setting.ranks for setting in guide_runs.read() if setting.method == "virtual LayUp"}
    batch_size = guide_runs.load_workload(tuned.workload).global_batch // workers

    text = read_prose("docs/benchmarks.md")
    assert f"{workers} simulated workers train the small MLP for {tuned.steps} steps" in text
    assert f"steps with batches of {batch_size}." in text
    assert "a quarter of DDP's tuned rate, the rule raises the accuracy from {1:.1%} to {2:.1%}".format(*low) in text
    assert "lowers it from {1:.1%} to {2:.1%} at the tuned rate".format(*best) in text
    assert "from {1:.1%} to {2:.1%} at twice that rate, where DDP has {0:.1%}".format(*high) in text


def test_comparisons_quote_the_time_of_ddp_without_its_straggler():
    seconds = load("cifar10")["timing"]["ddp without the straggler"]["seconds"]
    phrase = f"{get_lead_over_dropping():.1f} times as fast as DDP on the two fast workers, which needs {seconds:,.0f}"
    assert phrase in read_prose("docs/comparisons.md")


def test_data_support_the_rule_for_adamw():
    low, tuned = adam.get_baselines(GET_RUN)
    rates, steps = adam.compare_rates(GET_RUN), adam.count_steps(GET_RUN)
    for ranks in adam.RANKS:
        gaps = {name: loss - rates[low, ranks]["DDP"] for name, loss in rates[low, ranks].items()}
        assert gaps["port with the rule"] < gaps["port"] / 4  # "closes most of the gap"
        assert gaps["exact"] == pytest.approx(gaps["port"], abs=0.01)  # "gossip is not its cause"
        assert steps[ranks]["best loss"] > rates[tuned, ranks]["DDP"] + 0.04  # "no rate that we tried closes the gap"
        assert rates[tuned, ranks]["exact with the rule"] < rates[tuned, ranks]["port with the rule"]  # "gossip adds"
        # The guide: "At DDP's tuned rate, it gained little or nothing"
        assert rates[tuned, ranks]["port with the rule"] > rates[tuned, ranks]["port"] - 0.02
    two, four, eight = (f"{steps[ranks]['steps'] - 1:.0%}" for ranks in adam.RANKS)
    strong = [row for ddp, row in adam.compare_decays(GET_RUN).items() if ddp.weight_decay == 1]
    (gain,) = {f"{row['kept'] - row['divided']:.1f}" for row in strong}

    text = read_prose("docs/benchmarks.md")
    assert f"{tuned.steps} steps, at DDP's tuned rate of {tuned.lr:g}" in text
    assert two == four
    assert f"two or four ranks reach DDP's loss with {two} more steps, and eight with {eight} more" in text
    assert f"lowers the loss by about {gain}" in text


def test_ported_loop_matches_ddp_on_cifar10_with_its_rate_and_steps():
    three, *_, shared = group_final_runs().values()
    ported, ddp = load("cifar10")["own_loop"], three["ddp"]
    assert [run["seed"] for run in ported.values()] == [0, 1]
    noise = abs(shared["sgd"][0]["accuracy"] - shared["sgd"][1]["accuracy"])
    assert abs(get_mean(ported) - get_mean(ddp)) < noise
    for run in ported.values():
        assert all(run[key] == ddp[run["seed"]][key] for key in ("lr", "momentum", "epochs"))
        assert fmean(run["steps"]) == pytest.approx(run["steps_of_ddp"], rel=0.01)
        assert round(max(run["steps"]) / min(run["steps"])) == 4  # "one 4× slower"


def test_benchmarks_quote_the_accuracies_of_fine_tuning():
    def get_accuracies(ddp):
        settings = ddp, adam.port(ddp, 4, has_rule=False), adam.port(ddp, 4)
        return [guide_runs.get_mean(GET_RUN, each, "accuracy") for each in settings]

    customary, tuned = map(get_accuracies, adam.compare_fine_tuning(GET_RUN))
    phrase = "{:.0%} with DDP, {:.0%} without the rule, and {:.0%} with it".format(*customary)
    assert phrase in read_prose("docs/benchmarks.md")
    assert max(tuned) - min(tuned) < 0.005  # "within half a point"


def test_comparisons_state_the_conditions_of_the_explosions():
    three, _, eight, _, _ = group_final_runs().values()
    (two_way, _), (one_way, exploded) = get_controls("layup"), get_controls("layup-one-way")
    control = two_way[0]
    rates = [runs[0]["lr"] / (1 - runs[0]["momentum"]) for runs in (two_way, one_way)]
    short_steps = count_warm_up_steps(control["epochs"], TRAINING_IMAGES - study.VALIDATION_IMAGES, control["workers"])
    long_steps = count_warm_up_steps(three["layup"][0]["epochs"], TRAINING_IMAGES, count_workers(eight["layup"]))

    text = read_prose("docs/comparisons.md")
    assert f"only {short_steps} steps, against {long_steps} in a long run" in text
    assert f"One-way LayUp exploded with {WORDS[exploded]} of" in text
    assert f"effective rate is {FRACTIONS[round(rates[0] / rates[1])]} as large" in text


def test_data_support_the_verdicts_of_the_readme_on_cifar10():
    three, slow, _, small, shared = group_final_runs().values()
    noise = abs(shared["sgd"][0]["accuracy"] - shared["sgd"][1]["accuracy"])
    for group in three, slow:  # "LayUp matches DDP's accuracy"
        assert all(abs(get_mean(runs) - get_mean(group["ddp"])) < noise for runs in group.values())
    for name in "layup", "layup-one-way":
        assert abs(get_mean(small["ddp"]) - get_mean(small[name])) < noise  # "too close to rank"
        assert get_mean(three[name], "seconds") > 0.9 * get_mean(three["ddp"], "seconds")  # "gains little"
    assert get_mean(small["ddp"]) > get_mean(get_final_runs("ddp", "small_final"))  # The figures show its better run.


@pytest.mark.parametrize(
    ("statement", "keys", "verdict"),
    [
        ("LayUp gains little or nothing from not waiting", ["ddp_free"], "no clear difference"),
        ("on non-IID data it can lose to DDP", ["ddp_one_way", "ddp_default"], "slower"),
        (
            "no clear lead over the best other methods that avoid waiting",
            ["efficient_free", "efficient_slow_link", "straggler_tolerant"],
            "no clear difference",
        ),
        ("no general gain in final accuracy", ["accuracy_layup"], "within one point of DDP"),
    ],
)
def test_claims_table_supports_the_verdicts_of_the_readme(statement, keys, verdict):
    assert statement in read_prose("README.md")
    verdicts = {row["key"]: row["verdict"] for row in load("claims")["simulated"]["rows"]}
    assert {verdicts[key] for key in keys} == {verdict}


def test_comparisons_quote_the_results_that_have_no_table():
    runs, exploded = get_controls("layup")
    measured = {(each["condition"], each["method"]): each for each in load("claims")["simulated"]["measurements"]}
    sgd, pd_asgd = measured["IID", "SGD"], measured["IID", "PD-ASGD 2F:4B"]
    ratio = Ratio.of(Sample(tuple(sgd["seconds"])), Sample(tuple(pd_asgd["seconds"])))
    conditions = load("exchanges")["rules"]["increment, p 1"].values()
    times = [seconds for condition in conditions for seconds in condition["seconds_to_target"]]

    text = read_prose("docs/comparisons.md")
    assert f"exploded with {WORDS[exploded]} of {WORDS[len(runs)]} seeds" in text
    assert f"{ratio.value:.1f} times as fast as one SGD thread ({ratio.low:.1f}–{ratio.high:.1f})" in text
    assert f"in {pd_asgd['mean']:.0f} against {sgd['mean']:.0f} virtual seconds" in text
    assert f"missed the target in {times.count(None)} of {len(times)} runs" in text
