"""``bench/cifar10_study.py`` on generated images, and the results that it has stored."""

from xml.etree import ElementTree

import cifar10
import cifar10_scaling as scaling
import cifar10_study as study
import comparisons_page
import diagrams
import pytest
import torch

import minilayup as lu
from tests.experiments.test_cifar10_recipe import make_shallow


@pytest.fixture
def data(tmp_path, monkeypatch):
    """Shrink the study, and return a training and a test set whose classes differ in their colors."""
    for name, value in {"TRIALS": 2, "SHORT_EPOCHS": 1, "VALIDATION_IMAGES": 20, "SEEDS": (0,)}.items():
        monkeypatch.setattr(study, name, value)
    monkeypatch.setattr(study, "RESULTS", tmp_path / "results.json")
    monkeypatch.setattr(study, "CHECKPOINTS", tmp_path / "checkpoints")
    for name, value in {"EPOCHS": 1, "BATCH_SIZE": 10, "resnet20": make_shallow}.items():
        monkeypatch.setattr(cifar10, name, value)
    generator = torch.Generator().manual_seed(0)
    labels = torch.arange(110) % 10
    images = torch.randn(10, 3, 1, 1, generator=generator)[labels] + torch.randn(110, 3, 8, 8, generator=generator)
    return (images[:80], labels[:80]), (images[80:], labels[80:])


def test_recipes_are_the_best_stored_settings():
    best = {name: (run["lr"], run["momentum"]) for name, run in comparisons_page.get_best_settings().items()}
    assert {name: (recipe.lr, recipe.momentum) for name, recipe in cifar10.RECIPES.items()} == best


def test_recipe_gives_the_settings_of_the_published_runs():
    results = study.read()
    published = [(run, 3) for run in results["final"].values() if run["name"] in cifar10.RECIPES]
    published += [(run, 8) for run in results["eight_final"].values()]
    published += [(run, run["workers"]) for run in results["stability"].values() if run["rule"] == "recipe"]
    for name in scaling.RIVALS:
        tried = [run for run in results["eight_tuning"].values() if run["name"] == name]
        published.append((max(tried, key=lambda run: run["accuracy"]), 8))
    for name, stage in ("layup", "small_final"), ("layup-one-way", "small_final"), ("ddp", "small_control"):
        published.append((comparisons_page.get_final_runs(name, stage)[0], 8))

    for run, workers in published:
        options = {key: run[key] for key in ("layers", "max_layer_grad_norm") if key in run}
        setting = cifar10.scale_recipe(cifar10.RECIPES[run["name"]], workers, run.get("batch_size"))
        assert setting == (pytest.approx(run["lr"]), options)


@pytest.mark.parametrize("name", scaling.SMALL_METHODS)
def test_long_run_with_small_batches_has_the_best_of_four_settings(name):
    tried = [run for run in study.read()["small_tuning"].values() if run["name"].partition(",")[0] == name]
    assert len(tried) == 4
    best, published = max(tried, key=lambda run: run["accuracy"]), comparisons_page.get_final_runs(name, "small_final")
    for key in ("method", "lr", "momentum", "batch_size", "layers", "max_layer_grad_norm"):
        assert published[0].get(key) == best.get(key)


def test_only_the_control_explodes_in_the_stored_warm_ups():
    runs = study.read()["stability"].values()
    stored = {tuple(run[field] for field in scaling.WarmUp._fields) for run in runs}
    assert stored == set(scaling.list_warm_ups())
    assert {run["rule"] for run in runs if "diverged" in run or run["largest_weight"] >= 10} == {"linear"}


def test_figures_show_the_stored_results():
    figures = {diagrams.FOLDER / "cifar10.svg": diagrams.draw_cifar10, diagrams.CURVES: diagrams.draw_cifar10_curves}
    for path, draw in figures.items():
        stored = ElementTree.parse(path).findtext(".//{*}description")
        assert stored == draw().get_label(), "Run python bench/diagrams.py."


def test_published_time_of_layup_does_not_depend_on_the_batch_size():
    for stage in ("eight_final", "small_final"):
        seconds = comparisons_page.get_final_runs("layup", stage)[0]["seconds"]
        assert seconds == pytest.approx(20 * 50_000 / 8 * 3 / 128, rel=0.02)


def test_straggler_changes_only_the_time_of_ddp_and_a_stand_in_predicts_it(data, tmp_path):
    task = cifar10.make_task(make_shallow, *data)
    equal, slowed = (
        cifar10.train(task, lu.DDP(3), 0.1, 0.6, 1, tmp_path / f"{k}.pt", engine="virtual", slow=slow)
        for k, slow in enumerate([None, study.STRAGGLER])
    )
    torch.testing.assert_close(slowed.model.state_dict(), equal.model.state_dict())
    assert slowed.seconds > 3 * equal.seconds
    assert study.simulate_seconds(lu.DDP(3), 80, slow=study.STRAGGLER) == round(slowed.seconds, 1)


def test_search_climbs_to_the_best_setting(monkeypatch):
    def measure(stage, name, task, method, setting, epochs):
        is_stable = setting.rate <= 4
        return {"accuracy": setting.rate / 10 - abs(setting.momentum - 0.6) if is_stable else None}

    monkeypatch.setattr(study, "measure", measure)
    assert study.tune("sgd", task=None) == (4, 0.6)


def test_validation_images_are_not_trained_on(data):
    task = study.make_short_task(data[0])
    trained, held_out = ({image.sum().item() for image in split.source[0]} for split in (task.train, task.test))
    assert (len(trained), len(held_out), len(trained | held_out)) == (60, 20, 80)


@pytest.mark.exhaustive
def test_stages_store_each_run_once_and_only_the_long_runs_read_the_test_set(data, monkeypatch):
    train, test = data
    study.run_tuning(train, None)
    study.run_controls(train, None)
    study.run_final(train, test)
    study.run_timing(train, None)
    monkeypatch.setattr(scaling, "TUNING_EPOCHS", 1)
    monkeypatch.setattr(scaling, "list_warm_ups", lambda: [scaling.WarmUp("layup", 4, 6, 0)])
    scaling.run_tuning(train, None)
    scaling.run_stability(train, None)
    scaling.run_final(train, test)
    monkeypatch.setattr(scaling, "SMALL_BATCH", 4)
    monkeypatch.setattr(scaling, "SMALL_METHODS", ["layup"])
    scaling.run_small_tuning(train, None)
    scaling.run_small_final(train, test)
    scaling.run_small_control(train, test)
    results = study.read()
    counts = {"tuning": 12, "controls": 9, "final": 9, "timing": 2, "eight_tuning": 6, "stability": 1, "eight_final": 2}
    counts |= {"small_tuning": 4, "small_final": 1, "small_control": 1}
    assert {stage: len(runs) for stage, runs in results.items()} == counts

    monkeypatch.delattr(lu, "train")
    for run_stage in (*study.STAGES.values(), *scaling.STAGES.values()):
        run_stage(train, test)
    assert study.read() == results


@pytest.mark.parametrize("delay", [0, 2])
def test_plain_loop_matches_hogwild_with_stashed_weights(data, monkeypatch, delay):
    """With one image and no augmentation, the order of the batches cannot differ between the two."""
    model = torch.nn.Sequential(torch.nn.Conv2d(3, 4, 8), torch.nn.Flatten(), torch.nn.Linear(4, 10))
    images = data[0][0][:1].expand(300, -1, -1, -1) / 8, data[0][1][:1].expand(300)
    task = lu.Task(model, images, images, lu.tasks.classification_loss, augment=lambda batch, seed, index: batch)
    monkeypatch.setattr(cifar10, "make_schedule", lambda samples: lambda seen: 1.0)
    monkeypatch.setattr(study, "score", lambda task, model: model)
    plain = study.train_with_delay(task, study.Setting(0.05, 0.6), epochs=1, delay=delay)

    method, rule = lu.Hogwild(delay + 1, weights="stashed"), lu.rules.SGD(0.02, 0.6, cifar10.WEIGHT_DECAY)
    options = {"samples": 300 - 10 * delay, "batch_size": 10, "engine": lu.Virtual(jitter=0), "progress": False}
    result = lu.train(task, method, rule=rule, **options)
    torch.testing.assert_close(list(plain.parameters()), list(result.model.parameters()), atol=1e-5, rtol=0)
