"""Unsupported methods and inconsistent arguments are rejected on every rank."""

import pytest
import rank_recipes
from ranks import outcome

import minilayup as lu
from minilayup.trainer.torchrun.startup import list_multinode_methods


def test_ranks_with_different_arguments_are_rejected():
    for report in outcome(2, "average", samples=800, seed=[0, 1]):
        assert report["error"] == "ArgumentError"
        assert report["message"].startswith("Rank 1 ")
        assert "seed than rank 0" in report["message"]


@pytest.mark.slow
def test_ranks_with_different_recipes_are_rejected():
    for messages in lu.launch(rank_recipes.start_with_different_options, 2):
        assert len(messages) == 5
        assert all(name in message for name, message in messages.items()), messages


def test_shared_replica_is_rejected_with_a_list_of_supported_methods():
    for report in outcome(2, "hogwild", samples=800):
        assert report["error"] == "ArgumentError"
        assert "needs shared memory" in report["message"]
        assert ", ".join(list_multinode_methods()) in report["message"]


def test_supported_methods_have_several_workers_and_no_shared_memory():
    names = set(list_multinode_methods())
    assert names >= {"LayUp", "SyncSGD", "DDP", "LocalSGD", "GoSGD", "SGP"}
    assert names.isdisjoint({"SGD", "Hogwild", "PDASGD", "LAPSGD", "LPPSGD", "Pipeline"})
