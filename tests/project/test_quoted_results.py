"""The stored results support the numbers and the verdicts of the README and the manual, whatever their wording."""

from collections import Counter
from statistics import fmean, median, stdev

import from_ddp_adam as adam
import from_ddp_time as timing
import guide_runs
import manual_numbers
import pytest
from comparisons_page import get_best_settings, get_final_runs, group_final_runs, load
from manual_numbers import PAGES, QUOTE, count_misses, fill, get_stability_controls, has_exploded

from minilayup.experiments.paper.ratios import Ratio, Sample

GET_RUN = guide_runs.read().__getitem__


def get_mean(runs, key="accuracy"):
    return fmean(run[key] for run in runs.values())


def get_mean_accuracies(results):
    return {name: fmean(result["accuracy"]) for name, result in results.items()}


@pytest.fixture(scope="module")
def numbers():
    return manual_numbers.compute_numbers()


def test_numbers_in_the_prose_are_the_stored_ones(numbers):
    for page in PAGES:
        for quote in QUOTE.finditer(page.read_text("utf-8")):
            assert quote[0] == fill(quote[0], numbers), f"{page.name} is out of date. Run bench/manual_numbers.py."


def test_each_number_is_quoted_once(numbers):
    quoted = Counter(name for page in PAGES for name in QUOTE.findall(page.read_text("utf-8")))
    assert quoted == Counter(numbers.keys()), "Link to a number instead of repeating it, and delete unused entries."


@pytest.mark.parametrize("shown", ["1.7", "11.75", "1,700", "17%", ""])
def test_filling_replaces_only_the_number_before_a_source_comment(shown):
    page = "In 2 runs, it was **{}<!-- =speedup -->** times as fast."
    assert fill(page.format(shown), {"speedup": "1.7"}) == page.format("1.7")


def test_timed_ports_reach_the_loss_of_their_rivals():
    runs = timing.time_rivals(GET_RUN)
    for ddp, port, *control in timing.list_rivals(GET_RUN):
        for rival in ddp, *control:
            losses = [run["loss"] for run in runs[rival]]
            assert fmean(run["loss"] for run in runs[port]) < fmean(losses) + stdev(losses)
        assert control or port.steps > ddp.steps


def test_port_beats_ddp_only_with_a_straggler_and_one_rank_only_if_it_moves():
    runs = timing.time_rivals(GET_RUN)
    for ddp, port, *control in timing.list_rivals(GET_RUN):
        over_ddp = median(timing.get_speedups(runs[port], runs[ddp]))
        assert over_ddp > 1.05 if ddp.slowdown > 1 else over_ddp < 1
        for one_rank in control:
            over_one_rank = median(timing.get_speedups(runs[port], runs[one_rank]))
            assert over_one_rank > 1.05 if ddp.turn else over_one_rank < 1


def test_rule_for_adamw_closes_the_gap_only_at_a_low_rate():
    low, tuned = adam.get_baselines(GET_RUN)
    rates, steps = adam.compare_rates(GET_RUN), adam.count_steps(GET_RUN)
    for ranks in adam.RANKS:
        gaps = {name: loss - rates[low, ranks]["DDP"] for name, loss in rates[low, ranks].items()}
        assert gaps["port with the rule"] < gaps["port"] / 4
        assert gaps["exact"] == pytest.approx(gaps["port"], abs=0.01)  # Gossip is not the cause.

        losses = rates[tuned, ranks]
        assert steps[ranks]["best loss"] > losses["DDP"] + 0.04
        assert losses["exact with the rule"] < losses["port with the rule"]  # Gossip adds to the gap.
        assert losses["port with the rule"] > losses["port"] - 0.02


def test_dividing_a_strong_weight_decay_lowers_the_loss():
    gains = [row["kept"] - row["divided"] for ddp, row in adam.compare_decays(GET_RUN).items() if ddp.weight_decay == 1]
    assert min(gains) > 0.05


def test_rule_for_adamw_helps_fine_tuning_only_at_a_low_rate():
    def get_accuracies(ddp):
        settings = ddp, adam.port(ddp, 4, has_rule=False), adam.port(ddp, 4)
        return [guide_runs.get_mean(GET_RUN, each, "accuracy") for each in settings]

    (ddp, without_rule, with_rule), tuned = map(get_accuracies, adam.compare_fine_tuning(GET_RUN))
    assert without_rule + 0.1 < with_rule == pytest.approx(ddp, abs=0.01)
    assert max(tuned) - min(tuned) < 0.005


def get_seed_noise():
    """Return the difference between the accuracies of SGD's two seeds on CIFAR-10."""
    first, second = get_final_runs("sgd").values()
    return abs(first["accuracy"] - second["accuracy"])


def test_ported_loop_matches_ddp_on_cifar10_with_its_rate_and_steps():
    ported, ddp = load("cifar10")["own_loop"], get_final_runs("ddp")
    assert [run["seed"] for run in ported.values()] == [0, 1]
    assert abs(get_mean(ported) - get_mean(ddp)) < get_seed_noise()
    for run in ported.values():
        assert all(run[key] == ddp[run["seed"]][key] for key in ("lr", "momentum", "epochs"))
        assert fmean(run["steps"]) == pytest.approx(run["steps_of_ddp"], rel=0.01)
        assert round(max(run["steps"]) / min(run["steps"])) == 4  # The straggler's slowdown.


def test_layup_matches_ddp_on_cifar10_and_gains_much_time_only_with_a_straggler():
    three, slow, _, small, _ = group_final_runs().values()
    for group in three, slow, small:
        assert all(abs(get_mean(runs) - get_mean(group["ddp"])) < get_seed_noise() for runs in group.values())
    for name in "layup", "layup-one-way":
        assert get_mean(three[name], "seconds") > 0.9 * get_mean(three["ddp"], "seconds")
    assert get_mean(slow["layup"], "seconds") < get_mean(slow["ddp"], "seconds") / 2


def test_eight_workers_lose_accuracy_unless_their_batches_are_small():
    three, _, eight, small, _ = group_final_runs().values()
    assert all(get_mean(three[name]) - get_mean(runs) > 0.03 for name, runs in eight.items())
    assert all(get_mean(three[name]) - get_mean(runs) < 0.01 for name, runs in small.items())
    for key in "accuracy", "seconds":
        assert 0.9 < get_mean(eight["layup"], key) / get_mean(eight["ddp"], key) < 1
    assert get_mean(small["ddp"]) > get_mean(get_final_runs("ddp", "small_final"))  # The table shows its better run.


def test_one_way_layup_does_not_explode_but_has_half_the_effective_rate():
    two_way, one_way = map(get_stability_controls, ("layup", "layup-one-way"))
    assert len(two_way) == len(one_way) == 10
    assert not any(map(has_exploded, one_way))
    rates = [runs[0]["lr"] / (1 - runs[0]["momentum"]) for runs in (two_way, one_way)]
    assert rates[0] == pytest.approx(2 * rates[1])


def test_accuracy_of_pd_asgd_falls_as_its_staleness_rises():
    runs = [*load("cifar10")["controls"].values(), *get_best_settings().values()]
    accuracies = {run["name"]: run["accuracy"] for run in runs}
    assert accuracies["pd-asgd, no queue"] > accuracies["pd-asgd"]
    assert accuracies["pd-asgd"] > accuracies["pd-asgd, stashed weights"]
    assert accuracies["pd-asgd"] > accuracies["pd-asgd, whole-model updates"]
    assert accuracies["hogwild, layer-wise updates"] >= accuracies["pd-asgd"]


def test_layup_clearly_beats_shared_memory_on_one_host_only_with_a_straggler():
    for workload in load("wall_clock")["workloads"].values():
        for condition, result in workload["conditions"].items():
            layup, ddp, shared = (Sample(tuple(method["seconds"])) for method in result["methods"].values())
            assert Ratio.of(ddp, layup).is_above(1)
            assert Ratio.of(shared, layup).is_above(1) == (condition == "4× straggler")


def test_layup_beats_ddp_on_a_slow_link_only_in_equal_time_and_ties_local_sgd():
    link = load("wall_clock")["slow_link"]
    equal_samples, equal_time = map(get_mean_accuracies, (link["methods"], link["equal_time"]["methods"]))
    assert max(equal_samples, key=equal_samples.get) == "DDP"
    for name in "LayUp, two-way", "LayUp, one-way":
        assert equal_time[name] > equal_time["DDP"] + 0.01
        assert equal_time[name] == pytest.approx(equal_time["Local SGD"], abs=0.005)


@pytest.mark.parametrize(
    ("keys", "verdict"),
    [
        (["ddp_free"], "no clear difference"),
        (["ddp_one_way", "ddp_default"], "slower"),
        (["ddp_slow_link", "delay", "straggler_ddp"], "faster"),
        (["efficient_free", "efficient_slow_link", "straggler_tolerant"], "no clear difference"),
        (["accuracy_layup"], "within one point of DDP"),
    ],
)
def test_claims_table_supports_the_summary_of_wins_and_losses(keys, verdict):
    verdicts = {row["key"]: row["verdict"].partition(";")[0] for row in load("claims")["simulated"]["rows"]}
    assert {verdicts[key] for key in keys} == {verdict}


def test_ddp_is_more_accurate_on_sorted_shards():
    rows = [get_mean_accuracies(row) for title, row in load("non_iid")["optimizers"].items() if "IID" not in title]
    assert min(row["DDP"] - row["LayUp"] for row in rows if "DDP" in row) > 0.01


def test_one_slow_link_costs_two_way_averaging_twice_as_much_as_the_one_way_rules():
    free, slow = map(get_mean_accuracies, load("non_iid")["links"].values())
    losses = {rule: free[rule] - slow[rule] for rule in free}
    for rule in "push-sum", "relaxed":
        assert losses[rule] / losses["average"] == pytest.approx(0.5, abs=0.1)


def test_layer_wise_gossip_is_not_clearly_faster_on_iid_shards():
    _, low, _ = load("lesson09")["changed"]["when"]["alike"]["x1"]["ratio"]
    assert low < 1


def test_push_sum_is_worse_than_no_gossip_with_an_extreme_straggler():
    scores = {rule: cell["score"] for rule, cell in load("lesson09")["cells"]["alike"]["x10"]["now"].items()}
    assert scores["push_sum"] < scores["alone"] < min(scores["average"], scores["relaxed"])


def test_only_averaging_in_every_step_and_the_relaxed_rule_never_miss():
    rules = load("exchanges")["rules"]
    assert [rule for rule in rules if not count_misses(rule)] == ["average, p 1", "relaxed, p 1", "sync SGD"]


def test_averaging_in_every_step_beats_the_default_in_half_of_the_conditions():
    rules = load("exchanges")["rules"]
    wins = []
    for condition, result in rules["average, p 1"].items():
        ours, default = (
            tuple(result["seconds_to_target"]),
            tuple(rules["average, p 0.5"][condition]["seconds_to_target"]),
        )
        wins.append(None not in default and Ratio.of(Sample(default), Sample(ours)).is_above(1))
    assert fmean(wins) == 0.5
