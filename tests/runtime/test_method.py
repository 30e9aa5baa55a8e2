"""The interface for custom methods, and the table of built-in ones."""

from common import tiny_task

import minilayup as lu


def test_every_exported_method_has_a_command_line_name():
    assert lu.methods.__all__ == ["Method", *(method.__name__ for method in lu.methods.BY_NAME.values())]


def test_custom_method_can_read_the_run_configuration():
    options = {"schedule": lu.rules.Cosine(32), "link": lu.Link(latency=0.1), "layers": "parameter"}
    observed = {}

    class Custom(lu.LayUp):
        def programs(self, run):
            assert run.plan.method is self
            observed.update({name: getattr(run, name) for name in options})
            return super().programs(run)

    lu.train(tiny_task(), Custom(), samples=32, batch_size=16, engine="virtual", progress=False, **options)
    assert observed == options


def test_identical_replicas_count_all_batches_of_a_round():
    class Periodic(lu.LocalSGD):
        identical = True

    result = lu.train(tiny_task(), Periodic(2, steps=4), samples=64, batch_size=4, engine="virtual", progress=False)
    assert (result.samples, result.updates) == (64, 2)
