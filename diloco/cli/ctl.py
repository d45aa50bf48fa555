"""`diloco ctl`: orders to a running syncer, from its own machine."""

from __future__ import annotations

import sys


def give(
    syncer: str,
    order: str,
    what: list[str],
    within_s: float,
    order_id: str,
    timeout_s: float,
    keys: dict[str, str | None],
) -> int:
    """Exit status: 0 if it is done; 1 if nobody answers; 2 if it is refused, or makes no sense."""
    import diloco

    try:
        settings, learner = _arguments(order, what)
        options = {"within_s": within_s, "order_id": order_id, "timeout_s": timeout_s, **keys}
        text = diloco.ctl(syncer, order, learner, **options, **settings)  # type: ignore[arg-type]
    except (ValueError, TypeError) as error:
        return _fail(str(error), 2)
    except ConnectionError as error:
        return _fail(str(error), 1)
    print(text)
    return 0


def _arguments(order: str, what: list[str]) -> tuple[dict[str, str], str]:
    """Settings, and the name of a learner."""
    if order == "set":
        pairs = [one.partition("=") for one in what]
        if not pairs or not all(equals for _, equals, _ in pairs):
            raise ValueError(f"set: expected NAME=VALUE, for example outer_lr=0.5; got {' '.join(what) or 'nothing'}")
        return {name.strip().replace("-", "_"): value.strip() for name, _, value in pairs}, ""
    if order in ("drain", "readmit"):
        if len(what) != 1:
            raise ValueError(f"{order}: expected the id of one learner, got {' '.join(what) or 'nothing'}")
        return {}, what[0]
    if order not in ("pause", "resume"):
        raise ValueError(f"expected set, pause, resume, drain or readmit, got '{order}'")
    if what:
        raise ValueError(f"{order}: expected nothing after it, got {' '.join(what)}")
    return {}, ""


def _fail(text: str, code: int) -> int:
    print(f"diloco ctl: {text}", file=sys.stderr)
    return code
