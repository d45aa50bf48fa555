"""DiLoCoOptimizer: any torch optimizer as a learner of a run, in one line."""

from __future__ import annotations

import gc
import os
import weakref
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, Literal

import torch
from torch import nn
from torch.optim import Optimizer

from diloco._base.arguments import token_count
from diloco._base.config import launched, setting_texts
from diloco._base.display.units import UNIT
from diloco._base.errors import counted, log_warning, name_list, refused
from diloco._base.launch import this_launch
from diloco._learner.eager import eager
from diloco._learner.options import OPTIONS, LearnerOptions, Selection, takes_options
from diloco._learner.recovery.positions import Loader
from diloco._learner.recovery.save import check, check_format, counters_only
from diloco._learner.runtime import Runtime
from diloco._learner.together import Turns, model_of_all
from diloco._loop.alone import Loop
from diloco._loop.calls import LoopCalls
from diloco._loop.in_run import LoopInRun
from diloco._loop.kept import Kept
from diloco._loop.seeds import seeds_of_process
from diloco._model.claimed import refuse_claimed
from diloco._model.combined_optimizer import Several, clear_gradients, inner_optimizers
from diloco._model.dtensor import is_sharded, local, reshard
from diloco._model.nested_optimizers import (
    all_optimizers,
    groups_with_modes,
    in_eval_mode,
    rated,
    tensors_of,
    to_train_mode,
)
from diloco._model.optim.inner_checkpoint import in_our_order, load_keeping_precision, names_in_order, without_numpy
from diloco._model.optim.inner_state import InnerReset, has_skipped, is_initialising_call
from diloco._model.optim.kinds import declare_kind
from diloco._model.optim.scaler import caller, refuse_second_division
from diloco._model.parameters import Named, added, named_tensors, of_optimizer, repeatable
from diloco._model.state.schedules import has_stepped, plain
from diloco._model.state.state import Recovery, Stateful
from diloco._model.values.masters import Masters, paired
from diloco.learner import Learner, StepResult, disconnected_stats, runtime_of

_MOST_BYPASSED = 32  # A script may warm its kernels up with fewer steps of the inner optimizer.
_has_looped: list[None] = []  # It has an item once a loop of this process has joined a run.
# Optimizers that are wrapped right now.
_wrapped: weakref.WeakKeyDictionary[Optimizer, weakref.ref[DiLoCoOptimizer]] = weakref.WeakKeyDictionary()


class DiLoCoOptimizer(Optimizer, LoopCalls):
    """Wraps a torch optimizer and makes the process a learner. Use it in place of that optimizer.

    Write the training loop with `steps()`, `epochs()` or `batches()`. The learner joins its run when that loop begins,
    so a new run starts from the weights that the model has then. Without a launcher or a syncer's address, the loop
    trains alone. `recover()`, `step()` and `learner` join too, on all ranks together, and the constructor does if it
    has an address and no launcher.

    All wrappers that exist when a loop begins are one learner, as the two of a GAN are. Each `step()` steps only its
    own inner optimizer.

    Schedulers, GradScaler, closures, hooks and checkpoints work on the wrapper. It passes for the inner optimizer in
    `isinstance()`, and has all its public attributes and methods, such as `param_groups` and `eval()`. Global step
    hooks run once per step. A copy or an unpickled wrapper is disconnected: it steps, but takes no part in the run.

    Args:
        optimizer: The inner optimizer, over parameters of `model`. A list of optimizers over different parameters steps
            as one. It has the groups of all of them in order, and the `defaults` of the first.
        model: The model, or pairs of name and tensor. It gives the parameters their names.
        syncer: The syncer's address, as for `Learner`.
        tokens: A function that returns the number of tokens of the current step. The alternative is to call
            `add_tokens()` for every micro-batch. Without either, a loop over a loader counts its samples, and any
            other its steps.
        scale_like: How the preset scales the step of an optimizer that it does not know. "rate" scales only the
            learning rate. "adam" also lowers the first of the `betas`, "muon" a momentum that is a mean of the
            gradients or is normalised, and "sgd" one that is their sum.
        **options: The keyword arguments of `Learner`. Float32 master weights of a 16-bit model are usually found
            without `masters=` (docs/reference/optimizers.md).
    """

    _inner: Optimizer
    _learner: Learner | None
    _runtime: Runtime  # It is the learner's. A copy has neither a learner nor a runtime.
    _to_join: tuple[Callable[[Selection], Learner], Masters] | None
    _names: dict[int, str]
    _model: Named
    _tokens: Callable[[], int] | None
    _reset: InnerReset
    _options: dict[str, Any] | None = None  # of a wrapper that can be one learner with others
    _whole: DiLoCoOptimizer | None = None  # the wrapper of all their inner optimizers, which has the learner
    _turns: Turns
    _members: Sequence[DiLoCoOptimizer] = ()  # of that wrapper

    @takes_options
    def __init__(
        self,
        optimizer: Optimizer | Sequence[Optimizer],
        model: Named,
        syncer: str | None = None,
        *,
        tokens: Callable[[], int] | None = None,
        scale_like: Literal["adam", "muon", "sgd", "rate"] | None = None,
        **options: Any,
    ) -> None:
        if scale_like is not None:
            declare_kind(_checked_inner(optimizer), scale_like)
        given = LearnerOptions.of(syncer, options)
        setting_texts(given.settings, "a learner", OPTIONS)
        has_address = syncer is not None or bool(this_launch().syncer)
        joins_later = given.join_timeout_s is None and (launched() or not has_address)
        self._wrap(
            optimizer,
            model,
            tokens,
            lambda chosen: Learner(chosen, syncer, **options),
            given.masters,
            later=joins_later,
        )
        if syncer is None and given.learner_id is None:
            self._options = options

    def _wrap(
        self,
        optimizer: Optimizer | Sequence[Optimizer],
        model: Named,
        tokens: Callable[[], int] | None,
        make_learner: Callable[[Selection], Learner],
        masters: Masters = None,
        *,
        later: bool = False,
    ) -> None:
        model = repeatable(model)
        refuse_claimed(tensor for _, tensor in named_tensors(model))
        optimizer = _checked_inner(optimizer)
        if tokens is not None and not callable(tokens):
            raise TypeError(f"tokens: expected a function that returns a step's number of tokens, got {tokens!r}")
        self._adopt_inner(optimizer)
        self._model, self._rated = model, rated(optimizer)[0]
        self._tokens, self._to_join = tokens, (make_learner, masters)
        if later:
            of_optimizer(model, optimizer, paired(model, masters, optimizer))  # It raises if the two do not fit.
        else:
            self._join()
        me = weakref.ref(self)
        for one in inner_optimizers(optimizer):
            _wrapped[one] = me
        for one in dict.fromkeys([*inner_optimizers(optimizer), *(nested for _, nested in all_optimizers(optimizer))]):
            if not hasattr(one, "_optimizer_step_post_hooks"):
                continue  # a wrapper that has not called Optimizer.__init__
            self._handles.append(one.register_step_post_hook(partial(_was_stepped, me)))

    def _join(self) -> None:
        """Makes the learner, unless that is done or this wrapper trains alone."""
        if self._to_join is None or self._whole is not None:
            return
        if launched() and self._options is not None and any(one._is_open() for one in _wrappers()):
            raise _refusal_of_several("another has joined the run without this one")
        (make_learner, masters), model, optimizer = self._to_join, self._model, self._inner
        if isinstance(model, nn.Module) and any(map(is_sharded, tensors_of(optimizer))):
            reshard(model)
        parameters = of_optimizer(model, optimizer, paired(model, masters, optimizer))
        if optimizer.state:
            to_train_mode(optimizer)  # Eval mode could not be undone once joining has replaced the weights.
        self._learner, self._to_join = make_learner(Selection(model, parameters)), None
        self._runtime = runtime_of(self._learner)
        self._runtime.attach(optimizer, masters)
        self._reset = InnerReset(optimizer, self._runtime.replica.weights.copies.of)
        ours = {id(p) for p in tensors_of(optimizer)}
        self._names = {id(p.tensor) if id(p.tensor) in ours else id(p.in_model): p.name for p in parameters}
        while self._early_reports:
            self._learner.report(*self._early_reports.popitem())

    def _is_open(self) -> bool:
        return self._options is not None and self._learner is not None and not self._learner.closed

    def _partners(self) -> list[DiLoCoOptimizer]:
        """Returns the wrappers that share this one's loop, with this one, in the order in which they were made."""

        def waiting() -> list[DiLoCoOptimizer]:
            ones = (one for one in _wrappers() if one._options is not None and one._to_join and not one._whole)
            own = set(tensors_of(self._inner))
            return [one for one in ones if one is self or own.isdisjoint(tensors_of(one._inner))]

        if self not in waiting() or len(waiting()) == 1:
            return []
        gc.collect()  # A wrapper that the script has dropped must not count in some learners only.
        return ones if len(ones := waiting()) > 1 else []

    def _loop_of_all(self, members: list[DiLoCoOptimizer], *arguments: Any) -> Loop:
        """Makes one learner of all inner optimizers, and returns its loop."""
        if _has_looped or not launched():
            self._options = None
            loop = self._make_loop(*arguments)
            for one in members:
                one._to_join, one._loop = None, None if launched() else loop
            return loop
        given = [one for one in members if one._options] or members
        if any(repr(one._options) != repr(given[0]._options) for one in given):
            raise _refusal_of_several("they have different options")
        whole = object.__new__(DiLoCoOptimizer)
        whole._adopt_inner(Several([inner for one in members for inner in inner_optimizers(one._inner)]))
        whole._model, whole._rated = model_of_all([one._model for one in members]), self._rated
        whole._to_join, whole._members, whole._turns = given[0]._to_join, members, Turns(len(members))
        whole._tokens = next(filter(None, (one._tokens for one in members)), None)
        whole._loop = loop = whole._make_loop(*arguments)
        for one in members:
            one._whole, one._loop, one._names = whole, loop, whole._names
            one._learner, one._runtime = whole._learner, whole._runtime
        return loop

    def _join_in_step(self) -> None:
        """Joins, and drops the step's gradients if they belong to other weights than the run's."""

        def sample() -> list[list[Any]]:
            return [local(one.detach()).flatten()[:8].tolist() for one in tensors_of(self._inner)]

        before = sample()
        self._join()
        if any(self._runtime.session.ranks.gather(sample() != before)):
            self.zero_grad()

    def _divides_loop(self) -> bool:
        return self._learner is not None or (self._to_join is not None and launched() and not _has_looped)

    def _has_resumed(self) -> bool:
        steps = (plain(state.get("step", 0)) for state in self._inner.state.values() if isinstance(state, dict))
        has_many = any(isinstance(step, int | float) and step > _MOST_BYPASSED for step in steps)
        return has_many or (self._has_loaded and has_stepped(self._inner))

    def _make_loop(self, keep: Kept, options: dict[str, Any], variables: list[object]) -> Loop:
        if members := self._partners():
            return self._loop_of_all(members, keep, options, variables)
        if not self._divides_loop():
            if self._to_join and launched():
                text = "only the script's first loop belongs to the run. The later ones train in this learner alone"
                log_warning("trains-alone", text)
            self._to_join = None
            return Loop()
        if not runtime_of(self.learner).session.syncer:
            raise ValueError("collective mode has no syncer to divide a loop; expected one range() on all ranks")
        _has_looped.append(None)
        model = self._model if isinstance(self._model, nn.Module) else nn.Module()
        return LoopInRun(self, model, keep, options, variables)

    def _adopt_inner(self, optimizer: Optimizer) -> None:
        # Optimizer.__init__ is not called. It would give the wrapper groups and state of its own, which would differ
        # from the inner optimizer's after the first load.
        self._inner, self._may_skip = optimizer, hasattr(optimizer, "gradient_state")
        self._learner = self._to_join = None
        self._early_reports: dict[str, float | torch.Tensor] = {}  # from before it has joined
        self._names = {}
        self._tokens = None
        self._pending_tokens = 0
        self._counts_tokens = False
        self._warned_of_tokens = False
        self._handles: list[Any] = []  # of the hooks on the inner optimizers
        self._stepping = False
        self._stepped_directly = 0  # the steps of an inner optimizer that have bypassed this wrapper
        self._bypassed_in_a_row = 0
        self._has_loaded = False  # a state dict
        self._lacks_outer_state = False  # A state dict without the key "diloco" was loaded.
        self._earlier = {"steps": 0, "tokens": 0}  # In a copy, these counters come from the original.
        Optimizer.__setstate__(self, {})

    # ---- forwarded to the inner optimizer ----

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        if not torch.compiler.is_compiling():
            refuse_second_division(caller(1), inner_optimizers(self._inner))
        return self._inner.param_groups

    @param_groups.setter
    def param_groups(self, _: list[dict[str, Any]]) -> None:
        if self._learner is not None:
            refuse_claimed(parameter.in_model for parameter in self._runtime.replica.parameters)
        raise AttributeError("the param_groups of a DiLoCoOptimizer are its inner optimizer's; change them in place")

    @property
    def state(self) -> Any:  # type: ignore[override]
        return self._inner.state

    @property
    def defaults(self) -> dict[str, Any]:  # type: ignore[override]
        return self._inner.defaults

    @property
    def inner(self) -> Optimizer:
        """The wrapped optimizer. For a list of optimizers, this is one that steps them together."""
        return self._inner

    def __getattr__(self, name: str) -> Any:
        if not self._forwards(name):
            raise AttributeError(f"'{type(self).__name__}' object has no attribute '{name}'")
        return getattr(self._inner, name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name[0] != "_" and not hasattr(type(self), name) and self._forwards(name):
            setattr(self._inner, name, value)
        else:
            object.__setattr__(self, name, value)

    def _forwards(self, name: str) -> bool:
        """A framework takes the attribute `optimizer` as a sign of its own wrapper, and would step what is in it."""
        return name[0] != "_" and name != "optimizer" and hasattr(self.__dict__.get("_inner"), name)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """isinstance() looks here too. See _forwards() for why it does not pass for a framework's wrapper."""
        inner = self.__dict__.get("_inner")
        return type(self if inner is None or isinstance(inner, Several) or hasattr(inner, "optimizer") else inner)

    def _patch_step_function(self) -> None:
        """Does nothing, since torch would add its hooks to the step() of `__class__`."""

    def zero_grad(self, set_to_none: bool = True) -> None:
        clear_gradients(self._inner, set_to_none)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Adds a group to the inner optimizer.

        Its parameters are synchronised once another learner has added the same ones (see `Learner.add_parameters`).
        They need a name, either in the model or as pairs of name and tensor in the group. With a list of optimizers,
        add the group to one of them instead.
        """
        self._inner.add_param_group(param_group)
        if self._learner is not None:
            (self._whole or self)._synchronise_new(self._inner.param_groups[-1]["params"])

    def _synchronise_new(self, tensors: list[torch.Tensor]) -> None:
        """Synchronises the tensors that are newly trained. Raises ValueError if any of them cannot be."""
        new = [p for p in tensors if p.requires_grad and id(p) not in self._names]
        if not new:
            return
        groups = self._inner.param_groups
        given = {
            id(p): name
            for group in groups
            for p, name in zip(group["params"], group.get("param_names", ()), strict=False)
        }
        found = added(self._model, new, given, self._runtime.replica.parameters)
        if found and (why := self._runtime.session.cannot_grow()):
            raise refused(
                "refused-parameters",
                f"the script has added or unfrozen {name_list(one.name for one in found)}, and {why}. Let all "
                "parameters be trainable and in the optimizer when training begins, and freeze some of them after that",
            )
        self._runtime.add(found)
        self._names |= {id(parameter.tensor): parameter.name for parameter in found}

    # ---- stepping ----

    def step(self, closure: Callable[[], Any] | None = None, **options: Any) -> Any:
        """Runs the inner step, then stages due pseudo-gradients and adopts new weights. Returns the closure's loss.

        Further keyword arguments go to the inner optimizer.
        """
        # This code runs right after a training step, with cold CPU caches, so every line is about ten times as slow as
        # in a microbenchmark.
        call = eager()
        if self._loop is not None and self._loop.is_idle:
            return None if closure is None else closure()
        closure, initialising = call(self._begin_step, closure)
        try:
            # Called with as few arguments as possible: not every optimizer outside torch takes a closure.
            loss = self._inner.step(**options) if closure is None else self._inner.step(closure, **options)
        except BaseException:
            self._stepping = False
            raise
        if initialising or self._learner is None or (self._may_skip and call(has_skipped, self._inner)):
            self._stepping = False
        else:
            call(self._boundary if self._whole is None else self._take_turn)
        if self._optimizer_step_post_hooks:
            for hook in self._optimizer_step_post_hooks.values():
                hook(self, (self,), {"closure": closure})
        return loss

    # torch would otherwise wrap step once more and run the global hooks a second time.
    step.hooked = True  # type: ignore[attr-defined]

    def _begin_step(self, closure: Callable[[], Any] | None) -> tuple[Callable[[], Any] | None, bool]:
        """Checks that a step is allowed, and runs the pre-hooks. A step that is refused here changes nothing.

        Returns the closure to use, and whether the call only makes the optimizer allocate its state, as checkpoint
        tools do. Such a call does not count as a step.
        """
        if self._to_join is not None and self._whole is None:
            self._join_in_step()
        runtime = None if self._learner is None else self._runtime
        may_only_save = runtime is not None and (runtime.session.closed or runtime.replica.weights.are_aside)
        if may_only_save and not (closure or self._inner.state) and is_initialising_call(self.param_groups, None):
            self._stepping = True
            return None, True
        if runtime is not None and runtime.session.closed:
            runtime.session.check_process()
            raise RuntimeError(
                "this DiLoCoOptimizer is closed; expected no step after close(). "
                "Go on with its inner optimizer (.inner), or wrap that again."
            )
        if runtime is not None and runtime.loads.due:
            refuse_claimed(parameter.in_model for parameter in runtime.replica.parameters)
            runtime.replica.weights.check_open("step()")
            runtime.loads.settle()
        if self._loop is not None:
            self._loop.before_step()
        if self._optimizer_step_pre_hooks:
            closure = self._run_pre_hooks(closure)
        if runtime is not None and runtime.replica.weights.wants_before_step:
            runtime.replica.weights.before_step()
        initialising = False
        if runtime is not None and closure is None and not self._inner.state:
            initialising = is_initialising_call(self._inner.param_groups, runtime.session.ranks.island)
            runtime.loads.expect_load(initialising)  # Such a call prepares for loading a checkpoint.
        if runtime is not None:
            runtime.before_update()
            if self._loop is None and not runtime.session.progress.steps:
                seeds_of_process().release()
        self._stepping = True
        return closure, initialising

    def _run_pre_hooks(self, closure: Callable[[], Any] | None) -> Callable[[], Any] | None:
        for hook in self._optimizer_step_pre_hooks.values():
            changed = hook(self, (self,), {"closure": closure})
            if changed is not None:
                args, kwargs = changed
                closure = kwargs.get("closure", args[1] if len(args) > 1 else None)
        return closure

    def _take_turn(self) -> None:
        """Ends the step of one of several wrappers. The last one of an iteration reports them as one step."""
        whole = self._whole
        assert whole is not None and self._loop is not None
        self._stepping, self._bypassed_in_a_row = False, 0
        if whole._turns.is_last(id(self), self._loop.position):
            whole._boundary()
        else:
            self._runtime.replica.weights.trust()

    def _boundary(self) -> StepResult:
        """Reports the step to the learner, which may stage and adopt, and resets the state of refused parameters."""
        self._runtime.is_mid_step, self._stepping, self._bypassed_in_a_row = True, False, 0
        try:
            if self._lacks_outer_state and self._loop is None:
                self._warn_of_dropped_work()
            result = self._runtime.step(self._take_tokens(), self._lr())
        finally:
            self._runtime.is_mid_step = False
        if self._runtime.completed_sync:
            self._check_groups()
        if result.reset:
            refused = set(result.reset)
            outcome = self._reset.apply([p for p in self._runtime.replica.parameters if p.tensor in refused])
            self._runtime.session.warn(
                "contribution-refused", f"a contribution was refused; the global weights were reloaded and {outcome}"
            )
        if self._loop is not None:
            self._loop.after_step()
        return result

    def _check_groups(self) -> None:
        """Checks that the synchronised parameters are the trained ones. That is too slow for every step."""
        tensors = tensors_of(self._inner)
        trained = {id(p) for p in tensors}
        lost = [name for key, name in self._names.items() if key not in trained]
        if lost:
            raise ValueError(
                f"the optimizer has lost {counted(len(lost), 'synchronised parameter')} ({name_list(lost)}); expected "
                "the same parameters all along. Make the optimizer from the model as it is now, and wrap it again"
            )
        self._synchronise_new(tensors)

    def _lr(self) -> float:
        """Returns the first group's learning rate, or 0 if reading it would wait for a device."""
        lr = self._rated.param_groups[0].get("lr", 0.0)
        if isinstance(lr, torch.Tensor):
            return float(lr) if lr.device.type == "cpu" else 0.0
        return float(lr)

    def _take_tokens(self) -> int:
        if self._tokens is not None:
            return token_count(self._tokens())
        if self._counts_tokens:
            tokens, self._pending_tokens = self._pending_tokens, 0
            return tokens
        if self._loop is not None:
            if self._loop.counts_steps:
                self._runtime.session.described[UNIT] = "steps"
            return self._loop.take_tokens()
        if not self._warned_of_tokens:
            self._warned_of_tokens = True
            log_warning(
                "tokens-not-counted",
                "neither tokens= nor add_tokens() is used: every step counts as one token, so learners with different "
                "batch sizes weigh the same",
            )
        return 1

    def add_tokens(self, n: int) -> None:
        """Counts `n` tokens or samples for the next step. If GradScaler skips that step, they count for the next."""
        eager()((self._whole or self)._add_tokens, n)

    def _add_tokens(self, n: int) -> None:
        self._counts_tokens = True
        self._pending_tokens += token_count(n)

    def report_loss(self, loss: float | torch.Tensor) -> None:
        """Reports a training loss for the dashboard and `diloco status --watch`; see Learner.report_loss()."""
        if self._learner is not None:
            self._learner.report_loss(loss)

    def report(self, name: str, value: float | torch.Tensor) -> None:
        """Reports a metric, such as the held-out loss of the global weights; see Learner.report()."""
        if self._learner is not None:
            self._learner.report(name, value)
        elif self._to_join is not None:
            self._early_reports[name] = value

    # ---- the learner ----

    @property
    def learner(self) -> Learner:
        """This process's learner. It joins the run if it has not yet."""
        self._join()
        if self._learner is None:
            raise RuntimeError("this DiLoCoOptimizer is a copy or trains alone, and takes no part in a run")
        return self._learner

    @property
    def progress(self) -> float:
        """The share of the token budget that is spent, from 0 to 1. See `Learner.progress`."""
        self._join()
        return 0.0 if self._learner is None else self._learner.progress

    @property
    def finished(self) -> bool:
        """Whether the token budget is spent. Then leave the loop and call `close(finish=True)`."""
        self._join()
        return self._learner is not None and self._learner.finished

    def recover(
        self,
        *,
        data: Loader | Sequence[Loader] = (),
        shared: Mapping[str, Stateful] | None = None,
        own: Mapping[str, Stateful] | None = None,
        snapshot: str | os.PathLike[str] | None = None,
        patience_s: float | None = None,
    ) -> Recovery:
        """Continues after any restart, with the optimizer state, the step count, the data and the schedulers.

        Call it before the first step, as in `first = optimizer.recover(data=loader).step`.
        `Learner.recover` describes the arguments.
        """
        seeds_of_process().release()
        return self.learner.recover(data=data, shared=shared, own=own, snapshot=snapshot, patience_s=patience_s)

    def global_weights(self) -> AbstractContextManager[None]:
        """A context manager that swaps the global weights into the model. See `Learner.global_weights`."""
        return nullcontext() if self._learner is None else self._learner.global_weights()

    def stats(self) -> dict[str, Any]:
        """Returns `Learner.stats()`, and under `stepped_directly` the inner steps that bypassed the wrapper."""
        stats = disconnected_stats(**self._earlier) if self._learner is None else self._learner.stats()
        return stats | {"stepped_directly": self._stepped_directly}

    def close(self, flush_s: float | None = None, *, finish: bool = False) -> None:
        """Leaves the run. No step may follow.

        With `finish`, it waits until this learner's updates are merged, and leaves the global weights in the model. See
        `Learner.close`.
        """
        for member in self._members:
            if self._turns.have_stepped and id(member) not in self._turns.have_stepped:  # It may have a later loop.
                member._whole = member._loop = member._learner = None
        if self._to_join is not None and not finish:
            self._to_join = None
        self._join()
        if self._learner is not None:
            self._learner.close(flush_s, finish=finish)
        for wrapper in [one for one in self._members if one._whole] or [self]:
            for handle in wrapper._handles:
                handle.remove()
            for one in inner_optimizers(wrapper._inner):
                _wrapped.pop(one, None)

    def __enter__(self) -> DiLoCoOptimizer:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # ---- saving, loading, copying ----

    def outer_state(self, *, full: bool = False) -> OuterState:
        """Returns the learner's state as an object that `torch.distributed.checkpoint` can save and load.

        All ranks of an island call its `state_dict()` and `load_state_dict()` together, and get the same result. With
        `full`, it has whole tensors on the CPU instead of DTensors, for one file that rank 0 writes.
        """
        return OuterState(partial(self._outer_state_together, full), self._load_outer_state_dict)

    def _outer_state_dict(self) -> dict[str, Any]:
        own = counters_only(**self._earlier) if self._learner is None else self._learner.state_dict()
        return own | {"pending_tokens": self._pending_tokens}

    def _outer_state_together(self, full: bool) -> dict[str, Any]:
        if self._learner is None:
            return self._outer_state_dict()
        return self._runtime.state_together(self._pending_tokens, full)

    def _load_outer_state_dict(self, own: dict[str, Any]) -> None:
        first = True
        self._join()
        if self._learner is not None:
            self._learner.load_state_dict(own)
            first = self._learner.rank == 0
        else:
            check_format(own)
            self._earlier = {"steps": int(own["steps"]), "tokens": int(own["tokens"])}
        self._lacks_outer_state = False
        of_all = own.get("rank", 0) is None
        self._pending_tokens = int(own["pending_tokens"]) if first or not of_all else 0
        self._counts_tokens |= self._pending_tokens > 0

    def state_dict(self) -> dict[str, Any]:
        """Returns the inner optimizer's state, with `Learner.state_dict()` under the key "diloco".

        It lacks that key once a loop over `steps()`, `epochs()` or `batches()` has begun, which recovers by itself.
        `torch.load` reads it with `weights_only=True`.
        """
        for hook in self._optimizer_state_dict_pre_hooks.values():
            hook(self)
        state = without_numpy(dict(self._inner.state_dict()))
        if self._loop is None:
            state["diloco"] = self._outer_state_dict()
        if self._loop is None and self._learner is not None:
            state["diloco"]["names"] = names_in_order(self._inner, self._names)
            state["diloco"]["masters"] = list(self._runtime.replica.weights.copies.places)
        for post_hook in self._optimizer_state_dict_post_hooks.values():
            changed = post_hook(self, state)
            state = state if changed is None else changed
        return state

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Loads the result of `state_dict()`, or a plain state dict of the inner optimizer.

        State is matched by parameter name, or by position if the checkpoint has no names. All ranks of an island load
        together.
        """
        state_dict, self._has_loaded = dict(state_dict), True
        for pre_hook in self._optimizer_load_state_dict_pre_hooks.values():
            changed = pre_hook(self, state_dict)
            state_dict = state_dict if changed is None else changed
        if (own := state_dict.pop("diloco", None)) is not None:
            self._join()
        if self._learner is None:
            self._inner.load_state_dict(state_dict)
        else:
            self._load_inner(state_dict, own)
        if own is not None:
            self._load_outer_state_dict(own)
        elif self._learner is not None or self._to_join is not None:
            self._lacks_outer_state = True  # Loading outer_state() before the next step clears this.
        for hook in self._optimizer_load_state_dict_post_hooks.values():
            hook(self)

    def _load_inner(self, state_dict: dict[str, Any], own: dict[str, Any] | None) -> None:
        session, replica = self._runtime.session, self._runtime.replica
        replica.weights.check_open("load_state_dict()")
        if own is not None or session.ranks.island is not None:
            check(session, replica, own)  # before anything is changed
        state_dict = in_our_order(state_dict, own or {}, self._inner, self._names)
        replica.weights.search()
        replica.weights.copies.expect((own or {}).get("masters", ()))
        load_keeping_precision(self._inner, state_dict, replica.parameters, same_model=own is not None)
        if in_eval_mode(self._inner):
            if not session.ever_adopted():
                to_train_mode(self._inner)  # the model still has the averaged weights that were saved with this state
            for group in groups_with_modes(self._inner):
                group["train_mode"] = True
        replica.weights.rewritten(complete=False)
        self._runtime.loads.expect_load()  # The script may copy the weights of the same checkpoint into the model.

    def _warn_of_dropped_work(self) -> None:
        session, self._lacks_outer_state = self._runtime.session, False
        if launched() and not (session.progress.trained_before or session.progress.steps):
            return  # This learner is new to the run, so the checkpoint is one from before it.
        session.warn(
            "work-dropped",
            "the state_dict that was loaded has no 'diloco' entry: training continues without the checkpoint's "
            "unmerged updates",
        )

    def __reduce__(self) -> tuple[Any, ...]:
        return object.__new__, (type(self),), self.__getstate__()  # pickle's own way expects `__class__` to be the type

    def __getstate__(self) -> dict[str, Any]:
        stats = self.stats()
        return {
            "inner": self._inner,
            "earlier": {"steps": stats["total_steps"], "tokens": stats["total_tokens"]},
            "pending_tokens": self._pending_tokens,
        }

    def __setstate__(self, state: dict[str, Any]) -> None:
        if "inner" not in state:
            Optimizer.__setstate__(self, state)
            return
        self._adopt_inner(state["inner"])
        self._earlier = dict(state["earlier"])
        self._pending_tokens = state["pending_tokens"]


def _was_stepped(wrapper: weakref.ref[DiLoCoOptimizer], *_: object) -> None:
    """Counts a step of an inner optimizer that has bypassed its wrapper. A few are sent with the wrapper's next one."""
    opt = wrapper()
    if opt is None or opt._stepping or (opt._to_join is None if opt._learner is None else opt._learner.closed):
        return
    if opt._learner is not None:
        opt._runtime.replica.weights.trust()
    opt._stepped_directly += 1
    opt._bypassed_in_a_row += 1
    if opt._bypassed_in_a_row >= _MOST_BYPASSED:
        raise refused(
            "refused-parameters",
            f"the inner optimizer was stepped {_MOST_BYPASSED} times in a row without its DiLoCoOptimizer, so "
            "nothing is sent or adopted. Give the DiLoCoOptimizer to whatever calls step()",
        )


def in_a_step() -> bool:
    """Returns whether an inner optimizer has begun a step that its learner has not yet counted."""
    return any(opt._stepping or (opt._learner is not None and opt._runtime.is_mid_step) for opt in _wrappers())


def _wrappers() -> list[DiLoCoOptimizer]:
    """Returns the open wrappers of this process, in the order in which they were made."""
    return list(dict.fromkeys(opt for wrapper in list(_wrapped.values()) if (opt := wrapper()) is not None))


def _refusal_of_several(fault: str) -> Exception:
    return refused(
        "refused-parameters",
        f"expected the script's DiLoCoOptimizers to be one learner, but {fault}. Make all of them before a loop over "
        "steps(), epochs() or batches(), over different parameters and with the same options. Or wrap a list of "
        "optimizers once, as in DiLoCoOptimizer([first, second], model)",
    )


def _checked_inner(optimizer: Any) -> Optimizer:
    several = isinstance(optimizer, list | tuple)
    for one in optimizer if several else [optimizer]:
        _check_one(one)
    return Several(optimizer) if several else optimizer


def _check_one(optimizer: Any) -> None:
    if isinstance(optimizer, DiLoCoOptimizer):
        raise ValueError("expected a plain torch optimizer, got a DiLoCoOptimizer: this one is wrapped already")
    if not isinstance(optimizer, Optimizer):
        raise TypeError(f"expected a torch.optim.Optimizer, got {type(optimizer).__name__}")
    other = _wrapped.get(optimizer)
    holder = other() if other is not None else None
    if holder is not None:
        whose = f", by learner '{holder._learner.learner_id}'" if holder._learner else ""
        raise ValueError(
            f"this {type(optimizer).__name__} is wrapped already{whose}; use that DiLoCoOptimizer, or close() it first"
        )


class OuterState:
    """Lets torch.distributed.checkpoint save and load a learner, as in dcp.save({"outer": opt.outer_state()}).

    It is no part of the optimizer's own state, because loading casts that to the parameters' dtypes.
    """

    def __init__(self, save: Callable[[], dict[str, Any]], load: Callable[[dict[str, Any]], None]) -> None:
        self._save, self._load = save, load

    def state_dict(self) -> dict[str, Any]:
        # torch.distributed.checkpoint loads into these tensors, so they must be copies and not the model's own.
        return self._save()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._load(state_dict)
