"""Reference solutions for lesson 12."""

# %% 12.1
# Take one block's pass over one micro-batch as a step. The first block finishes its 8 micro-batches in 8 steps, and the
# last block starts and ends 3 steps later. The pipeline takes 8 + 3 steps, and each block is busy for 8 of them. The
# backward passes follow the same schedule in reverse.
blocks, parts = 4, 8
answer_12_1 = (blocks - 1) / (parts + blocks - 1)

# %% 12.2
# Each block's input is detached, so its backward pass stops there. The output stays attached, so the local loss trains
# the block. `output @ feedback[k].weight` involves the feedback layer's weight, so the same loss trains that layer too.
# Each loss has its own backward() call, and their order does not matter.
import torch.nn.functional as F


def learn(blocks, feedback, x, y):
    for k, block in enumerate(blocks):
        output = block(x.detach())
        logits = output @ feedback[k].weight if k + 1 < len(blocks) else output
        F.cross_entropy(logits, y).backward()
        x = output


answer_12_2 = learn

# %% 12.3
# Four threads that never wait process four times as many samples as one. Hogwild! and PipeDream keep four batches in
# flight through the whole network. A greedy block stores only its own layers' activations and frees them immediately.
# BLL(4, feedback="direct") also fits in memory, as does SyncPipeline(4), whose micro-batches are small.
import minilayup as lu

answer_12_3 = (lu.Greedy(4), 0.1)
