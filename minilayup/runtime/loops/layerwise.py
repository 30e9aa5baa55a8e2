"""For those who have a training loop: in `layerwise`, ``loss.backward()`` writes each layer when its gradient is there.

The loop stays as it is, but for one line: there is no ``optimizer.step()``.
"""

from __future__ import annotations

from types import TracebackType
from typing import Any

import torch
from torch import Tensor, nn

from ...errors import ArgumentError, DataError, check_type, positive_int
from ...hooks import Gradients, Grads
from ...memory import Memory, alike
from ...replica import Replica, trainable
from ...rules import SGD, Constant, Rule, Schedule
from ..engines.preflight import check_model, check_rule, check_schedule
from .bindings import Places, carry
from .forward_hooks import Calls
from .grad_scaler import Scale
from .pass_through import Bystander


class layerwise:
    """The optimiser in the backward pass, for one's own loop in one thread.

    Not for loops that do something with the gradients between ``backward()`` and ``step()``: when ``backward()``
    returns, they are used and gone.  Instead of

    - clipping by the norm of all: limit each one by itself, ``p.register_hook(lambda grad: grad.clamp(-1, 1))``
    - a ``GradScaler``, which is refused: compute in bfloat16
    - ``backward()`` for the gradient of an input, say for adversarial examples: ``torch.autograd.grad(loss, x)``
    - throwing a model's gradients away: ``requires_grad_(False)`` on it during that pass

    or stay with ``torch.optim``.  All else is as there: layers can be frozen and unfrozen, weights assigned, the model
    converted and copied.  Models that learn from one loss share a loop, ``lu.layerwise(nn.ModuleList([one, other]))``.

    ::

        with lu.layerwise(model, lu.rules.SGD(lr=0.1)):
            for x, y in loader:
                loss = F.cross_entropy(model(x), y)
                loss.backward()

    The same hooks, layers and rules as in `minilayup.methods.SGD` with ``update="layer"``; one layer's gradient exists
    at a time.  On leaving, hooks and gradients are gone and the parameters are plain ones with the trained values.

    Args:
        model: one's own; inside, its parameters lie over the flat storage of their layers.
        rule: default `minilayup.rules.SGD`.
        schedule: samples seen -> factor on the learning rate; needs ``batch_size``.
        batch_size: rows of one step, for the schedule.
        micro_batches: calls of ``backward()`` for one step: gradients add up, as in torch; divide each loss yourself.
        layers: how the model is cut, see `minilayup.replica.trainable`.

    Attributes:
        steps: steps made.

    Raises: `ArgumentError` for models that cannot be trained layer by layer, or that are inside another loop.
    """

    def __init__(
        self,
        model: nn.Module,
        rule: Rule | None = None,
        *,
        schedule: Schedule | None = None,
        batch_size: int | None = None,
        micro_batches: int = 1,
        layers: str | list[str] = "module",
    ) -> None:
        check_type("model", model, nn.Module, "an nn.Module")
        self.rule = SGD() if rule is None else rule
        check_rule(self.rule)
        if schedule is not None and batch_size is None:
            raise ArgumentError("a schedule counts samples: give batch_size=, the rows of one step")
        self.schedule = Constant() if schedule is None else schedule
        check_schedule(self.schedule)
        check_model(model)
        self._rows = positive_int("batch_size", 1 if batch_size is None else batch_size)
        self._parts = positive_int("micro_batches", micro_batches)
        self._model, self._layers = model, layers
        self._part, self._in_pass, self._learns = 0, False, False
        self._bystander = Bystander(_loop_of, self._run_through)
        self._known: dict[str, tuple[torch.Size, Any]] = {}  # the rule's state of parameters that were laid out before
        self.steps = 0
        self._entered = False

    def __enter__(self) -> layerwise:
        if self._entered:
            raise ArgumentError("this loop has been entered before: make a new one")
        if any(p._post_accumulate_grad_hooks for p in self._model.parameters()):
            raise ArgumentError("the model's parameters have such hooks already: leave the other loop first")
        self._entered = True
        self._lay()
        self._gradients.clear()
        self._gradients.accumulating = self._parts > 1
        self._calls = Calls(self._model, self._forward, self._returned)
        Scale.begin(lambda leaf: _loop_of(leaf) is not None)
        return self

    def _lay(self) -> None:
        """Lay the trainable parameters over a replica, with the rule's state as far as there was one, and hook them."""
        leaves = [parameters for _, _, parameters in trainable(self._model, self._layers)]
        memory = Memory()
        self._replica = self._lay_out(leaves[0][0].device, memory)
        before = len(memory.pieces)
        for layer in self._replica.layers:
            layer.state = self.rule.begin(layer, memory)
        self._state = memory.pieces[before:]
        self._places = Places(self._model, leaves, self._replica)
        self._first = [p.register_post_accumulate_grad_hook(self._arrived) for own in leaves for p in own]
        self._gradients = Gradients(leaves, [layer.name for layer in self._replica.layers], None, self._write)

    def _lay_out(self, device: torch.device, memory: Memory) -> Replica:
        return Replica(self._model, layers=self._layers, device=device, memory=memory)

    def _lay_anew(self, why: str) -> None:
        """The model has changed so that the replica does not fit it any more."""
        self._known |= self._places.states()
        accumulating = self._gradients.accumulating
        self._unhook()
        self._lay()
        self._gradients.accumulating = accumulating
        self._calls.modules = set(self._model.modules())
        for name, (shape, state) in self._places.states().items():
            if name in self._known and self._known[name][0] == shape:
                carry(self._known[name][1], state)

    def _unhook(self) -> None:
        self._gradients.remove()
        for handle in self._first:
            handle.remove()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        Scale.end()
        self._calls.remove()
        self._places.take_back()
        self._gradients.clear()
        self._unhook()
        for tensor in (*self._model.parameters(), *self._model.buffers()):
            tensor.data = tensor.data.clone()

    def _forward(self) -> None:
        """The model is about to be called."""
        if self._in_pass:  # the backward pass before ended with an exception
            self._in_pass, self._part = False, 0
            self._bystander.put_back()
            self._gradients.clear()
            self._gradients.accumulating = self._parts > 1
        if why := self._places.missing():
            self._lay_anew(why)
        self._places.take_back()

    def _returned(self, given: list[Tensor], got: list[Tensor]) -> None:
        """The model was called with some tensors, and has given others."""
        for tensor in got:
            if tensor.grad_fn is not None:  # a backward pass may have others within it: this one is the whole
                tensor.register_hook(lambda grad: self._begin_pass())
        if any(tensor.requires_grad for tensor in given) and any(p.requires_grad for p in self._places.parameters):
            self._bystander.look(self, self.steps, given, got)

    def _run_through(self) -> None:
        """A backward pass for another loop's parameters has reached the model's output."""
        if not self._bystander.stands_by:
            self._begin_pass()
            self._bystander.set_aside(self._places.parameters)
            self._gradients.accumulating = True

    def _arrived(self, leaf: Tensor) -> None:
        self._begin_pass()
        self._learns = True

    def _begin_pass(self) -> None:
        if not self._in_pass:
            self._in_pass, self._learns = True, False
            # Called at the end of this backward pass; torch's own data-parallel modules end theirs with it.
            torch.autograd.Variable._execution_engine.queue_callback(self._passed)
            self._places.take_back()  # what was assigned since the forward pass

    def _passed(self) -> None:
        """A backward pass is over."""
        self._in_pass = False
        if self._bystander.stands_by:
            self._bystander.put_back()
            self._gradients.rewind()
            self._gradients.accumulating = self._part < self._parts - 1
            return
        if not self._learns:  # torch.autograd.grad has differentiated by something else
            return
        self._part = (self._part + 1) % self._parts
        if self._part == 0:
            self._gradients.finish()
            self._gradients.clear()
            self._stepped()
        else:
            self._gradients.rewind()
        self._gradients.accumulating = self._part < self._parts - 1

    def _stepped(self) -> None:
        """A step is complete."""
        self.steps += 1

    def _write(self, index: int, grads: Grads) -> None:
        with torch.no_grad():
            lr = self.rule.lr * self.schedule(self.steps * self._rows)
            self.rule.step(self._replica.layers[index], grads, lr)

    def state_dict(self) -> dict[str, Any]:
        """The rule's state (momentum, …) and the steps made, for ``torch.save``; the weights are the model's own."""
        rule = [piece.clone() if isinstance(piece, Tensor) else list(piece) for piece in self._state]
        return {"rule": rule, "steps": self.steps}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Go on from what `state_dict` gave; inside the loop.

        Raises: `DataError` if it is that of another model or rule.
        """
        if len(state["rule"]) != len(self._state) or not all(map(alike, self._state, state["rule"])):
            raise DataError("this state is that of another model or rule")
        for piece, saved in zip(self._state, state["rule"]):
            if isinstance(piece, Tensor):
                piece.copy_(saved)
            else:
                piece[:] = saved
        self.steps = state["steps"]


def _loop_of(leaf: Tensor) -> layerwise | None:
    """The loop that trains a parameter: its hook is there."""
    owners = (getattr(hook, "__self__", None) for hook in (leaf._post_accumulate_grad_hooks or {}).values())
    return next((owner for owner in owners if isinstance(owner, layerwise)), None)
