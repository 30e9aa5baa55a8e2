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
from comparisons_page import ROOT, get_best_settings, get_final_runs, group_final_runs, load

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
    best, high = (rows[tuned.scale(lr=factor)] for factor in (1, 2))
    (workers,) = {setting.ranks for setting in guide_runs.read() if setting.method == "virtual LayUp"}
    batch_size = guide_runs.load_workload(tuned.workload).global_batch // workers

    text = read_prose("docs/benchmarks.md")
    assert f"{workers} simulated workers train the small MLP for {tuned.steps} steps" in text
    assert f"steps with batches of {batch_size}." in text
    assert "lowers the accuracy from {1:.1%} to {2:.1%} at the tuned rate".format(*best) in text
    assert "from {1:.1%} to {2:.1%} at twice that rate, where DDP has {0:.1%}".format(*high) in text


def test_comparisons_quote_the_time_of_ddp_without_its_straggler():
    seconds = load("cifar10")["timing"]["ddp without the straggler"]["seconds"]
    assert f"DDP on the two fast workers, which needs {seconds:,.0f}" in read_prose("docs/comparisons.md")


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
    strong = [row for ddp, row in adam.compare_decays(GET_RUN).items() if ddp.weight_decay == 1]
    (gain,) = {f"{row['kept'] - row['divided']:.1f}" for row in strong}

    text = read_prose("docs/benchmarks.md")
    assert f"{tuned.steps} steps, at DDP's tuned rate of {tuned.lr:g}" in text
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
    assert f"missed the target in {times.count(None)} of {len(times)} runs" in text


def read_outcomes():
    """Return the outcome and the kind of timing in each row of "When LayUp beats DDP"."""
    table = re.search(r"## When LayUp beats DDP .*?\|---\| (.*?) ## ", read_prose("docs/benchmarks.md"))[1]
    return {row[0]: row[1:] for row in re.findall(r"\| (.+?) \| (.+?) \| (.+?) \|", table)}


def format_range(values, spec=".1f"):
    return f"{min(values):{spec}} to {max(values):{spec}}"


def get_port_speedups(is_selected, rival):
    """Return the port's median speedups over DDP (0) or one rank (2) in the selected settings, and the worst run."""
    runs = timing.time_rivals(GET_RUN)
    selected = [rivals for rivals in timing.list_rivals(GET_RUN) if is_selected(rivals[0])]
    speedups = [timing.get_speedups(runs[rivals[1]], runs[rivals[rival]]) for rivals in selected]
    return list(map(median, speedups)), min(map(min, speedups))


def make_port_outcomes():
    equal, worst_equal = get_port_speedups(lambda ddp: ddp.slowdown == 1, 0)
    (moving, worst), (alone, worst_alone) = (get_port_speedups(lambda ddp: ddp.turn, rival) for rival in (0, 2))
    permanent, dropped = (get_port_speedups(lambda ddp: ddp.slowdown > 1 and not ddp.turn, k)[0] for k in (0, 2))
    (equal,) = {f"{speedup:.1f}" for speedup in equal}
    two, four, eight = (f"{row['steps'] - 1:.0%}" for row in adam.count_steps(GET_RUN).values())
    assert two == four
    return {
        "A ported loop on equal ranks": [f"is {equal}, and {worst_equal:.1f} in the worst run"],
        "A ported loop whose slow rank keeps changing": [
            f"is {format_range(moving)}, and {worst:.1f} in the worst run",
            f"one rank alone, it is {format_range(alone)}, but {worst_alone:.1f} in the worst run",
        ],
        "A ported loop with one rank that is always slow": [
            f"is {format_range(permanent)}, but only {format_range(dropped)} over the fast rank"
        ],
        "A ported loop with a well-tuned AdamW": [f"{two} more on two or four equal ranks, and {eight} more on eight"],
    }


def get_host_speedups(condition):
    """Return LayUp's speedup to the target on one host for each workload, and that of its worst run."""
    results = [workload["conditions"][condition] for workload in load("wall_clock")["workloads"].values()]
    times = [[method["to_target"] for method in result["methods"].values()] for result in results]
    worst = min(theirs / ours for layup, ddp, _ in times for ours, theirs in zip(layup, ddp, strict=True))
    return [float(result["speedup_to_target"].split()[0]) for result in results], worst


def make_wall_clock_outcomes():
    (equal, worst_equal), (slow, worst_slow) = map(get_host_speedups, ("no straggler", "4× straggler"))
    link = load("wall_clock")["slow_link"]
    gain, loss = (
        100 * (fmean(methods["LayUp, two-way"]["accuracy"]) - fmean(methods["DDP"]["accuracy"]))
        for methods in (link["equal_time"]["methods"], link["methods"])
    )
    return {
        "Equal workers on one host": [f"of {format_range(equal)} comes", f"{worst_equal:.2f} in the worst run"],
        "A slow worker on one host": [
            f"is {format_range(slow)}, and {worst_slow:.1f} in the worst run",
            f"only {(1 + 1 / 4) / (2 / 4)}",
        ],
        "A slow link": [f"{gain:.1f} points more accurate than DDP in equal time, but {-loss:.1f} less"],
    }


def make_simulated_outcomes():
    _, slow, eight, small, _ = group_final_runs().values()
    speedup = get_mean(slow["ddp"], "seconds") / get_mean(slow["layup"], "seconds")
    saving = 1 - get_mean(eight["layup"], "seconds") / get_mean(eight["ddp"], "seconds")
    gap = max(
        group["ddp"][seed]["accuracy"] - run["accuracy"]
        for group in (eight, small)
        for runs in group.values()
        for seed, run in runs.items()
    )

    ratios = {row["key"]: row["interval"][0] for row in load("claims")["simulated"]["rows"]}
    wins = [ratios[key] for key in ("ddp_slow_link", "delay", "straggler_ddp")]

    shards = load("non_iid")
    rows = [row for title, row in shards["optimizers"].items() if "IID" not in title and "DDP" in row]
    gaps = [100 * (fmean(row["DDP"]["accuracy"]) - fmean(row["LayUp"]["accuracy"])) for row in rows]
    ddp = shards["optimizers"]["SGD with momentum, cosine decay"]["DDP"]  # A link does not change its accuracy.
    link_gap = 100 * (fmean(ddp["accuracy"]) - fmean(shards["links"]["One slow link"]["average"]["accuracy"]))
    return {
        "A slow worker among three that train a ResNet": [
            f"is {speedup:.1f}, but only {get_lead_over_dropping():.1f} if DDP drops"
        ],
        "Eight equal workers that train a ResNet": [f"{saving:.0%} less time", f"up to {100 * gap:.1f} points lower"],
        "Non-IID shards and a fast network": [
            "is {ddp_free:.2f}, but {ddp_default:.2f} with the default probability and {ddp_one_way:.2f}".format(
                **ratios
            )
        ],
        "Non-IID shards and a slow link or worker": [f"is {format_range(wins)},"],
        "Shards that are sorted by label": [
            f"{format_range(gaps, '.0f')} points lower, and {link_gap:.0f} points lower if one link"
        ],
    }


def test_every_number_in_the_table_of_wins_and_losses_comes_from_the_data():
    expected = make_port_outcomes() | make_wall_clock_outcomes() | make_simulated_outcomes()
    outcomes = read_outcomes()
    assert outcomes.keys() - {"Fast GPUs with short steps"} == expected.keys()
    for situation, (text, _) in outcomes.items():
        for phrase in expected.get(situation, []):
            assert phrase in text
            text = text.replace(phrase, "")
        assert not NUMBER.search(NAMES.sub("", text)), text


def test_table_of_wins_and_losses_marks_the_simulated_rows():
    simulated = {situation for situation, (_, kind) in read_outcomes().items() if kind.startswith("Simulated")}
    assert simulated == make_simulated_outcomes().keys()


def test_comparisons_quote_the_controls_of_staleness():
    runs = load("cifar10")["controls"].values()
    accuracies = {run["name"]: run["accuracy"] for run in [*runs, *get_best_settings().values()]}

    def get_gap(name, other):
        return round(100 * (accuracies[name] - accuracies[other]))

    stashed, whole, no_queue = (
        get_gap("pd-asgd", f"pd-asgd, {change}") for change in ("stashed weights", "whole-model updates", "no queue")
    )
    text = read_prose("docs/comparisons.md")
    assert f"ends {get_gap('sgd', 'pd-asgd')} points below SGD, and Hogwild! {get_gap('sgd', 'hogwild')}" in text
    assert f"{stashed} points with stashed weights and {whole} with whole-model updates, but gains {-no_queue}" in text


def test_comparisons_quote_the_accuracies_on_slow_links():
    methods, links = load("wall_clock")["slow_link"]["equal_time"]["methods"], load("non_iid")["links"]
    phrase = "DDP reaches {:.1%}, local SGD {:.1%}, two-way LayUp {:.1%} and one-way LayUp {:.1%}"

    text = read_prose("docs/comparisons.md")
    assert phrase.format(*(fmean(each["accuracy"]) for each in methods.values())) in text
    for rule in links["Free network"]:
        free, slow = (fmean(row[rule]["accuracy"]) for row in links.values())
        assert f'from {free:.0%} to {slow:.0%} with `"{rule}"`' in text


def test_comparisons_quote_the_runs_of_lesson_09():
    results = load("lesson09")
    timings, cells = results["changed"]["when"], results["cells"]["alike"]["x10"]["now"]
    skewed, iid = [timings["skewed"]["x1"], timings["skewed"]["x10"]], timings["alike"]["x1"]
    (speedup,) = {f"{result['ratio'][0]:.1f}" for result in skewed}
    scores = [cells[rule]["score"] for rule in ("alone", "average", "push_sum", "relaxed")]

    text = read_prose("docs/comparisons.md")
    assert f"gains {format_range([100 * result['gain'][0] for result in (*skewed, iid)])} points" in text
    assert f"the target {speedup} times as fast on non-IID shards" in text
    assert iid["ratio"][1] < 1  # "not clearly faster on IID shards"
    assert "{:.1%} without gossip, {:.1%} with two-way LayUp and {:.1%} with one-way".format(*scores) in text
    assert f"weakens that effect, and reaches {scores[-1]:.1%}" in text


def test_comparisons_quote_the_exchange_rules():
    rules = load("exchanges")["rules"]
    times = {name: [tuple(each["seconds_to_target"]) for each in rule.values()] for name, rule in rules.items()}
    misses = {name.removesuffix(", p 1"): sum(each.count(None) for each in rule) for name, rule in times.items()}
    pairs = list(zip(times["average, p 0.5"], times["average, p 1"], strict=True))
    wins = sum(None not in default and Ratio.of(Sample(default), Sample(ours)).is_above(1) for default, ours in pairs)

    text = read_prose("docs/comparisons.md")
    assert [name for name, count in misses.items() if not count] == ["average", "relaxed", "sync SGD"]
    assert f"in {wins} of the {len(pairs)} conditions" in text
    assert f"missed in {misses['push-sum']} runs, or in {misses['push-sum by rate']} with" in text
    assert f'`"cumulative"` missed in {misses["cumulative"]},' in text


def test_benchmarks_quote_the_errors_of_the_simulator():
    clusters, rows = load("gpu_clusters")["All"], load("calibration")["rows"]
    errors = [median(row["ratios"]) - 1 for row in rows]
    large = [error for error in errors if abs(error) > 0.15]

    text = read_prose("docs/benchmarks.md")
    assert "predicts {settings} published".format(**clusters) in text
    assert "{optimistic} of the predictions are too fast".format(**clusters) in text
    assert "{lowest:+.0%} to {highest:+.0%}, and their median size is {median_absolute:.0%}".format(**clusters) in text
    assert f"In {len(rows) - len(large)} of {len(rows)} settings" in text
    assert re.search("too high by {:.0%} for DDP and {:.0%} for local SGD .* {:.0%} for LayUp".format(*large), text)
    assert f"err by up to {max(abs(ratio - 1) for row in rows for ratio in row['ratios']):.0%}" in text
