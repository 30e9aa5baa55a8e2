"""A correct design for part 2 that collects gradients in buckets of the largest size that the handout allows."""

import torch
import torch.distributed as dist

from .sync import SyncTrainer


class OverlapTrainer(SyncTrainer):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.bucket = []
        self.sent = []
        self.hooks = [parameter.register_post_accumulate_grad_hook(self.collect) for parameter in self.parameters]

    def collect(self, parameter):
        self.bucket.append(parameter.grad)
        if sum(grad.nbytes for grad in self.bucket) >= 2**20:
            self.flush()

    def flush(self):
        flat = torch.cat([grad.flatten() for grad in self.bucket]) / dist.get_world_size()
        self.sent.append((dist.all_reduce(flat, async_op=True).get_future(), self.bucket))
        self.bucket = []

    def average_gradients(self):
        if self.bucket:
            self.flush()
        for future, grads in self.sent:
            (flat,) = future.wait()
            for grad, mean in zip(grads, flat.split([grad.numel() for grad in grads])):
                grad.copy_(mean.view_as(grad))
        self.sent.clear()

    def close(self):
        for hook in self.hooks:
            hook.remove()
