"""The DistributedDataParallel baseline."""

from quadratic import BATCH, LR, assert_exact, make_task

import minilayup as lu


def test_ddp_matches_sync_sgd():
    options = dict(samples=8 * BATCH, batch_size=BATCH, rule=lu.rules.SGD(LR), progress=False)
    actual = lu.train(make_task(), lu.DDP(2), engine="processes", **options)
    expected = lu.train(make_task(), lu.SyncSGD(2), engine="virtual", **options)
    assert_exact(actual.model.state_dict(), expected.model.state_dict())
    assert len(actual.trace.events("all-reduce")) == 8
