"""Makes the native learner of a run with a syncer, and its island."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from diloco._base import config, run_state
from diloco._base.arguments import address, path, seconds, text
from diloco._base.launch import this_launch
from diloco._base.patience import RECOVERY_S
from diloco._learner.closing import EXIT_FLUSH_S
from diloco._learner.default_id import default_learner_id
from diloco._learner.device_defaults import device_defaults
from diloco._learner.options import OPTIONS, LearnerOptions, Selection
from diloco._learner.placement import RingOptions
from diloco._model.island import Island, make_island
from diloco._model.native import _C
from diloco._model.values.buffers import Buffer

SPLIT_FROM_BYTES = 8e9  # of host memory. Split ranks cannot halt in mid-step, so a small saving is not worth it.


class Connector:
    """Checks a learner's options, and completes them from the launch's description."""

    def __init__(self, selection: Selection, options: LearnerOptions, *, has_optimizer: bool) -> None:
        self._model, self.parameters = selection
        launch = this_launch()
        self._options, self._has_optimizer = options, has_optimizer
        self.keys = config.key_files(options.key_file, options.syncer_key_file)
        self._give_up_after_s = seconds("give_up_after_s", options.give_up_after_s)
        self._ledger_dir = path("ledger_dir", options.ledger_dir, launch.ledger_dir)
        texts = config.environment_settings() | config.setting_texts(options.settings, "a learner", OPTIONS)
        from_environment = texts.pop("run_id", "")
        named = None if options.run_id is None else text("run_id", options.run_id)
        self._run_id = config.argument(named, "run_id", from_environment)
        self._launched = launch.is_launched
        self.ring = RingOptions(texts, options.device_kernels)
        self.syncer = address("syncer", config.argument(options.syncer, "syncer", config.NO_SYNCER))
        unnamed = options.learner_id is None and not launch.learner_id
        default_id = default_learner_id(self.syncer) if unnamed else ""
        self.name = text("learner_id", config.argument(options.learner_id, "learner_id", default_id))
        for switch in ("split_replicas", "device_kernels"):
            if not isinstance(value := getattr(options, switch), bool) and (switch, value) != ("split_replicas", None):
                raise TypeError(f"{switch}: expected True or False, got {value!r}")

    def _settings(self) -> tuple[dict[str, str], dict[str, int]]:
        """Those of the run and the learner's own, for the device that the model is on now."""
        texts = device_defaults(parameter.real for parameter in self.parameters) | self.ring.settings
        return texts, config.take_own_settings(texts)

    def island(self, buffers: list[Buffer]) -> Island | None:
        """All ranks call it together."""
        texts, own = self._settings()
        return make_island(
            self._options.island,
            self._model,
            self.parameters,
            buffers,
            self.name,
            texts | {"shards": str(1 + self.syncer.count(","))},
            split_replicas=self._options.split_replicas,
            splitting_pays=self._splitting_pays,
            device_buffer_bytes=own["device_buffer_bytes"],
        )

    def _splitting_pays(self, ranks: int) -> bool:
        """Whether so many replicas should share their anchors unasked. Only a launch's syncer is sure to answer."""
        saved = (ranks - 1) * 4 * sum(parameter.tensor.numel() for parameter in self.parameters)
        if self._launched and saved >= SPLIT_FROM_BYTES:
            with suppress(ConnectionError):
                run = run_state.ask(self.syncer, RECOVERY_S, self.keys, need_all=False)
                return not run.first.error_feedback  # which refuses split ranks
        return False

    def native(
        self, island: Island | None, buffers: list[Buffer], fixed: dict[str, str], kept: Sequence[int] = ()
    ) -> _C.Learner:
        """Its first anchors are the present values, or the weights whose digests are `kept`."""
        texts, own = self._settings()
        if island and island.split:
            own["device_buffer_bytes"] = island.split.ring_bytes(own["device_buffer_bytes"])
        tensors = [p.given() for p in self.parameters] + [buffer.given() for buffer in buffers]
        return _C.Learner(
            parameters=tensors + (island.placeholders() if island else []),
            syncer=self.syncer,
            learner_id=island.learner_id if island else self.name,
            run_id=self._run_id,
            settings=texts,
            give_up_after_s=self._give_up_after_s,
            device_kernels=self._options.device_kernels,
            ledger_dir=self._ledger_dir,
            linger_s=EXIT_FLUSH_S,
            keys=self.keys,
            island=island.native if island else None,
            fixed=fixed,
            launched=self._launched,
            has_optimizer=self._has_optimizer,
            kept=list(kept),
            **own,
        )
